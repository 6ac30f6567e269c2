{{- /*
The chart owns the Secrets and the root services fill them. Every rendering is therefore the same, also without `lookup`,
no account may create a Secret, and an uninstallation removes the keys.

The suffix "-chart" keeps every name apart from those that `prismesh enable` creates, whatever the release is called.
*/ -}}
{{- $name := .Release.Name }}
{{- range list "-chart" "-chart-sealing-key" }}
---
# Empty on purpose: the pods of the control-plane nodes fill this Secret.
apiVersion: v1
kind: Secret
{{ include "prismesh.metadata" (list $ . dict) }}
{{- end }}
{{- /* After `helm upgrade --reuse-values` from a chart without this value, it is missing. */}}
{{- if ne (toString .Values.probeToken) "false" }}
---
# The agents probe with this account's token if the apiservers refuse anonymous requests. Bind no role to this account.
apiVersion: v1
kind: ServiceAccount
{{ include "prismesh.metadata" (list $ "-chart-probe" dict) }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
{{ include "prismesh.metadata" (list $ "-chart-probe" dict) }}
  annotations:
    kubernetes.io/service-account.name: {{ $name }}-chart-probe
{{- end }}
{{- range $role := list "control-plane" "worker" }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "prismesh.metadata" (list $ (print "-" $role) dict) }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "prismesh.metadata" (list $ (print "-" $role) dict) }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-chart, {{ $name }}-chart-probe], verbs: [get, watch]}
  {{- if eq $role "control-plane" }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-chart, {{ $name }}-chart-sealing-key], verbs: [get, update]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "prismesh.metadata" (list $ (print "-" $role) dict) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-{{ $role }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- range $namespace := list "default" "kube-system" "kube-public" "kube-node-lease" }}
---
# The root services find the apiservers and the cluster's endpoint in these objects. `prismesh drill` reads kubelet's lease.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-chart
  namespace: {{ $namespace }}
  labels:
    {{- include "prismesh.labels" $ | nindent 4 }}
rules:
  {{- if eq $namespace "default" }}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], resourceNames: [kubernetes], verbs: [get, watch]}
  - {apiGroups: [""], resources: [services, endpoints], resourceNames: [kubernetes], verbs: [get]}
  {{- else if eq $namespace "kube-system" }}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [kube-proxy], verbs: [get, watch]}
  {{- else if eq $namespace "kube-public" }}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cluster-info], verbs: [get]}
  {{- else }}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-chart
  namespace: {{ $namespace }}
  labels:
    {{- include "prismesh.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-chart}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-control-plane, namespace: {{ quote $.Release.Namespace }}}
  - {kind: ServiceAccount, name: {{ $name }}-worker, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
