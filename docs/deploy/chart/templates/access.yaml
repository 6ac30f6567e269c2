{{- /*
The chart owns the Secrets and the root services fill them. Every rendering is therefore the same, also without `lookup`,
no account may create a Secret, and an uninstallation removes the keys.
*/ -}}
{{- $name := .Release.Name }}
{{- range list "" "-sealing-key" }}
---
# Empty on purpose: the pods of the control-plane nodes fill this Secret.
apiVersion: v1
kind: Secret
{{ include "prismesh.metadata" (list $ . dict) }}
{{- end }}
{{- range $role := list "core" "worker" }}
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
  {{- if eq $role "core" }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get, watch, update]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-sealing-key], verbs: [get, update]}
  {{- else }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get, watch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "prismesh.metadata" (list $ (print "-" $role) dict) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-{{ $role }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- if .Values.redirect }}
---
# The root services find the load balancer in this ConfigMap. kubeadm lets only anonymous users read it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: kube-public
  labels:
    {{- include "prismesh.labels" $ | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cluster-info], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: kube-public
  labels:
    {{- include "prismesh.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-core, namespace: {{ .Release.Namespace }}}
  - {kind: ServiceAccount, name: {{ $name }}-worker, namespace: {{ .Release.Namespace }}}
{{- end }}
