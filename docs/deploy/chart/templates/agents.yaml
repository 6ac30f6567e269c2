{{- /* The kind is named because some operators install other parts of this API group in other clusters. */}}
{{- if .Capabilities.APIVersions.Has "config.openshift.io/v1/ClusterVersion" }}
{{- fail "prismesh does not support OpenShift: its apiservers have another certificate and CA for each name, and only its own operators may change its nodes" }}
{{- end }}
{{- $ipv6 := eq .Values.ipFamily "IPv6" }}
{{- $adminHost := ternary (ternary "[::]" "0.0.0.0" $ipv6) "127.0.0.1" .Values.podMonitor.enabled }}
{{- $probeHost := ternary "::1" "127.0.0.1" (eq $adminHost "[::]") }}
{{- $user := int .Values.user -}}
apiVersion: v1
kind: ConfigMap
{{ include "prismesh.metadata" (list $ "" dict) }}
data:
  config.yaml: |
    {{- with .Values.config }}{{ toYaml . | nindent 4 }}{{ end }}
    admin: "{{ $adminHost }}:{{ .Values.adminPort }}"
    hosts-fallback: {{ .Values.hostsFallback }}
    state-dir: /var/lib/prismesh/{{ $user }}
{{- range $role := list "control-plane" "worker" }}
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
        # A change of the settings causes a rollout.
        checksum/config: {{ toYaml (list $.Values.config $adminHost) | sha256sum | quote }}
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
                  - key: {{ quote $.Values.controlPlaneLabel }}
                    operator: {{ ternary "Exists" "DoesNotExist" (eq $role "control-plane") }}
      securityContext:
        runAsUser: {{ $user }}
        runAsGroup: {{ $user }}
        seccompProfile: {type: RuntimeDefault}
        # The default type, container_t, may neither open a netfilter socket nor write to a hostPath volume.
        seLinuxOptions: {type: spc_t}
      initContainers:
        # Writes the agent's files, and loads the rules. kubelet starts this container before the agent, and stops it after the agent.
        - name: root-service
          restartPolicy: Always
          image: {{ include "prismesh.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command:
            - /prismesh
            - root-service
            - --user={{ $user }}
            - --node=$(NODE)
            - --secret={{ $.Release.Name }}-chart
            {{- range $flag, $isSet := dict "manage-keys" (eq $role "control-plane") "pods" $.Values.pods "no-redirect" (not $.Values.redirect) "dedicated-port" (and $.Values.redirect $.Values.dedicatedPort) }}
            {{- if $isSet }}
            - --{{ $flag }}
            {{- end }}
            {{- end }}
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          terminationMessagePolicy: FallbackToLogsOnError
          # The agent cannot start before its files exist.
          startupProbe:
            exec: {command: [/prismesh, root-service, --once, "--user={{ $user }}"]}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          resources: {{ toJson $.Values.rootServiceResources }}
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW{{ if $.Values.pods }}, SYS_ADMIN, DAC_READ_SEARCH{{ end }}]}
          volumeMounts:
            # kubelet does not update a subPath, so a change cannot restart all agents at once.
            - {name: config, mountPath: /etc/prismesh/config.yaml, subPath: config.yaml, readOnly: true}
            - {name: root-service, mountPath: /var/lib/prismesh-root}
            - {name: state, mountPath: /var/lib/prismesh}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- if eq $role "control-plane" }}
            # To measure the apiserver's CPU. Unlike hostPID, these show nothing to the agent.
            - {name: proc, mountPath: /host/proc, readOnly: true}
            - {name: cgroups, mountPath: /host/cgroup, readOnly: true}
            {{- end }}
            {{- if $.Values.hostsFallback }}
            - {name: hosts, mountPath: /etc/hosts}
            {{- end }}
            {{- if $.Values.pods }}
            - {name: pods, mountPath: /run/netns, mountPropagation: HostToContainer, readOnly: true}
            {{- end }}
      containers:
        - name: prismesh
          image: {{ include "prismesh.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [/prismesh, run, --config=/var/lib/prismesh-root/agent.yaml]
          ports:
            - {name: admin, containerPort: {{ $.Values.adminPort }}}
          startupProbe:
            httpGet: {host: "{{ $probeHost }}", port: admin, path: /healthz}
            periodSeconds: 1
            failureThreshold: 120
          # A frozen agent must be replaced before leaders lose their lease, which takes 9 s. A pause of 3 s is tolerated.
          livenessProbe:
            httpGet: {host: "{{ $probeHost }}", port: admin, path: /healthz}
            periodSeconds: 1
            timeoutSeconds: 1
            failureThreshold: 4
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
            - {name: root-service, mountPath: /var/lib/prismesh-root, readOnly: true}
            - {name: state, mountPath: /var/lib/prismesh}
      volumes:
        - name: config
          configMap: {name: {{ quote $.Release.Name }}}
        {{- if eq $role "control-plane" }}
        - name: proc
          hostPath: {path: /proc, type: Directory}
        - name: cgroups
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        {{- end }}
        {{- if $.Values.hostsFallback }}
        - name: hosts
          hostPath: {path: /etc/hosts, type: File}
        {{- end }}
        {{- if $.Values.pods }}
        - name: pods
          hostPath: {path: /var/run/netns, type: DirectoryOrCreate}
        {{- end }}
        - name: root-service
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
