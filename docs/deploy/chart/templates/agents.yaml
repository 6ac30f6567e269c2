{{- $ipv6 := eq .Values.ipFamily "IPv6" }}
{{- $adminHost := ternary (ternary "[::]" "0.0.0.0" $ipv6) "127.0.0.1" .Values.podMonitor.enabled }}
{{- $probeHost := ternary "::1" "127.0.0.1" (eq $adminHost "[::]") }}
{{- $version := ternary (print "@" .Values.image.digest) (print ":" (.Values.image.tag | default .Chart.AppVersion)) (not (empty .Values.image.digest)) }}
{{- $user := int .Values.user -}}
apiVersion: v1
kind: ConfigMap
{{ include "prismesh.metadata" (list $ "" dict) }}
data:
  settings.yaml: |
    {{- with omit .Values.config "cluster" }}{{ toYaml . | nindent 4 }}{{ end }}
    ca: /etc/prismesh-chart/ca.crt
    state-dir: /var/lib/prismesh/{{ $user }}
{{- range $role := list "core" "worker" }}
---
apiVersion: apps/v1
kind: DaemonSet
{{ include "prismesh.metadata" (list $ (print "-" $role) dict) }}
spec:
  updateStrategy: {{ toJson $.Values.updateStrategy }}
  selector:
    matchLabels:
      {{- include "prismesh.labels" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $role }}
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: prismesh
        # Some settings need a restart.
        checksum/config: {{ toYaml $.Values.config | sha256sum | quote }}
      labels:
        {{- include "prismesh.labels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $role }}
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      serviceAccountName: {{ $.Release.Name }}-{{ $role }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      tolerations: {{ toJson $.Values.tolerations }}
      nodeSelector: {{ toJson $.Values.nodeSelector }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: {{ $.Values.controlPlaneLabel }}
                    operator: {{ ternary "Exists" "DoesNotExist" (eq $role "core") }}
      securityContext:
        runAsUser: {{ $user }}
        runAsGroup: {{ $user }}
        {{- if $.Values.keyringSecrets }}
        fsGroup: {{ $user }}
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Writes the agent's files, and loads the rules. kubelet starts this container before the agent, and stops it after the agent.
        - name: sidecar
          restartPolicy: Always
          image: {{ $.Values.image.repository }}{{ $version }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command:
            - /prismesh
            - sidecar
            - --settings=/etc/prismesh-chart/settings.yaml
            - --user={{ $user }}
            {{- if eq $role "core" }}
            - "--apiserver={{ ternary "[$(HOST_IP)]" "$(HOST_IP)" $ipv6 }}:{{ $.Values.apiserverPort }}"
            {{- end }}
            {{- range $flag, $isSet := dict "pods" $.Values.pods "no-redirect" (not $.Values.redirect) "dedicated-port" (and $.Values.redirect $.Values.dedicatedPort) }}
            {{- if $isSet }}
            - --{{ $flag }}
            {{- end }}
            {{- end }}
          env:
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "{{ $adminHost }}:{{ $.Values.adminPort }}"
            - name: PRISMESH_SECRET
              value: {{ $.Release.Name }}
            {{- if eq $role "core" }}
            - name: PRISMESH_SEALING_KEY
              value: /etc/prismesh/sealing-key
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            {{- end }}
          # An agent that starts before its files exist would use the configuration of the previous pod.
          startupProbe:
            exec: {command: [/prismesh, key, list, /etc/prismesh/keyring]}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          resources: {{ toJson $.Values.sidecarResources }}
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [NET_ADMIN]}
          volumeMounts:
            - {name: chart, mountPath: /etc/prismesh-chart, readOnly: true}
            - {name: config, mountPath: /etc/prismesh}
            - {name: requests, mountPath: /run/prismesh, readOnly: true}
            - {name: state, mountPath: /var/lib/prismesh}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      containers:
        - name: prismesh
          image: {{ $.Values.image.repository }}{{ $version }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [/prismesh, run]
          env:
            - name: PRISMESH_CONFIG
              value: /etc/prismesh/config.yaml
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "{{ $adminHost }}:{{ $.Values.adminPort }}"
            - name: RUNTIME_DIRECTORY
              value: /run/prismesh
            {{- /* These variables replace what the sidecar takes from the Secret. */}}
            {{- with $.Values.config.cluster }}
            - name: PRISMESH_CLUSTER
              value: {{ quote . }}
            {{- end }}
            {{- if $.Values.keyringSecrets }}
            - name: PRISMESH_KEYRING
              value: /etc/prismesh-chart/keyring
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
          resources: {{ toJson $.Values.resources }}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: chart, mountPath: /etc/prismesh-chart, readOnly: true}
            - {name: config, mountPath: /etc/prismesh, readOnly: true}
            - {name: requests, mountPath: /run/prismesh}
            - {name: state, mountPath: /var/lib/prismesh}
      volumes:
        - name: chart
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap: {name: {{ $.Release.Name }}}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt, mode: 292}]} # 0444
              {{- with get $.Values.keyringSecrets $role }}
              - secret: {name: {{ . }}}
              {{- end }}
        - name: config
          emptyDir: {medium: Memory}
        - name: requests
          emptyDir: {medium: Memory}
        # Outlasts the pod, so that a rollout keeps the cache.
        - name: state
          hostPath: {path: /var/lib/prismesh-chart, type: DirectoryOrCreate}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}
