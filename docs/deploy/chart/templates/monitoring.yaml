{{- if .Values.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "prismesh.metadata" (list $ "" .Values.podMonitor.labels) }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "prismesh.labels" $ | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      # The operator adds a label `endpoint`, which would displace that of the metrics.
      honorLabels: true
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "prismesh.metadata" (list $ "" .Values.prometheusRule.labels) }}
spec:
  {{- .Files.Get "files/rules.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
{{ include "prismesh.metadata" (list $ "-dashboard" .Values.dashboard.labels) }}
data:
  prismesh.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
