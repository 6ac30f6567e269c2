{{- define "prismesh.labels" -}}
app.kubernetes.io/name: prismesh
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- /* Takes the root context, a suffix of the name, and further labels. */}}
{{- define "prismesh.metadata" -}}
{{- $root := index . 0 -}}
metadata:
  name: {{ $root.Release.Name }}{{ index . 1 }}
  namespace: {{ $root.Release.Namespace }}
  labels:
    {{- include "prismesh.labels" $root | nindent 4 }}
    {{- with index . 2 }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
