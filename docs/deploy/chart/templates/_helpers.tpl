{{- define "prismesh.labels" -}}
app.kubernetes.io/name: prismesh
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- /* Takes the root context, a suffix of the name, and further labels. */}}
{{- define "prismesh.metadata" -}}
{{- $root := index . 0 -}}
metadata:
  name: {{ print $root.Release.Name (index . 1) | quote }}
  namespace: {{ quote $root.Release.Namespace }}
  labels:
    {{- include "prismesh.labels" $root | nindent 4 }}
    {{- with index . 2 }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{- /* The chart's own digest is not a value, because `helm upgrade --reuse-values` would then keep the old image. */}}
{{- define "prismesh.image" -}}
{{- $unpublished := "this chart is not published, and has no image: install a published chart, or set image.repository and image.tag" }}
{{- with .Values.image }}
{{- required $unpublished .repository }}
{{- if .digest }}@{{ .digest }}
{{- else if .tag }}:{{ .tag }}
{{- else }}:{{ required $unpublished $.Chart.AppVersion }}@{{ $.Chart.Annotations.imageDigest }}
{{- end }}
{{- end }}
{{- end }}
