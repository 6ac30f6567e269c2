{{- $ipv6 := eq .Values.ipFamily "IPv6" }}
{{- $adminHost := ternary (ternary "[::]" "0.0.0.0" $ipv6) "127.0.0.1" .Values.podMonitor.enabled }}
{{- $probeHost := ternary "::1" "127.0.0.1" (eq $adminHost "[::]") -}}
apiVersion: v1
kind: ConfigMap
{{ include "prismesh.metadata" (list $ "" dict) }}
data:
  config.yaml: |
    {{- toYaml .Values.config | nindent 4 }}
    keyring: /etc/prismesh/keyring
    ca: /etc/prismesh/ca.crt
    state-dir: /var/lib/prismesh/state
{{- range $role, $secret := .Values.keyringSecrets }}
---
apiVersion: apps/v1
kind: DaemonSet
{{ include "prismesh.metadata" (list $ (print "-" $role) dict) }}
spec:
  selector:
    matchLabels:
      {{- include "prismesh.labels" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $role }}
  template:
    metadata:
      annotations:
        # Some settings need a restart.
        checksum/config: {{ toYaml $.Values.config | sha256sum | quote }}
      labels:
        {{- include "prismesh.labels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $role }}
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: {{ $.Values.controlPlaneLabel }}
                    operator: {{ ternary "Exists" "DoesNotExist" (eq $role "core") }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: prismesh
          image: {{ $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.AppVersion }}
          command: [/prismesh, run, --config, /etc/prismesh/config.yaml]
          env:
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "{{ $adminHost }}:{{ $.Values.adminPort }}"
            {{- if eq $role "core" }}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - name: PRISMESH_APISERVERS
              value: "{{ ternary "[$(HOST_IP)]" "$(HOST_IP)" $ipv6 }}:{{ $.Values.apiserverPort }}"
            {{- end }}
          ports:
            - {name: admin, containerPort: {{ $.Values.adminPort }}}
          livenessProbe:
            httpGet: {host: "{{ $probeHost }}", port: admin, path: /healthz}
            timeoutSeconds: 5
            # A frozen process does not react to SIGTERM.
            terminationGracePeriodSeconds: 1
          readinessProbe:
            httpGet: {host: "{{ $probeHost }}", port: admin, path: /readyz}
            periodSeconds: 3
          resources:
            {{- toYaml $.Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/prismesh, readOnly: true}
            - {name: state, mountPath: /var/lib/prismesh}
      volumes:
        - name: config
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap: {name: {{ $.Release.Name }}}
              - configMap: {name: kube-root-ca.crt}
              - secret: {name: {{ $secret }}}
        - name: state
          emptyDir: {}
{{- end }}
