# prismesh as DaemonSets: the Helm chart with its default values. The pods make their keys and find their seeds.
# They cannot help a node that reboots while the load balancer is down, and kubelet's kubeconfig must not point at them.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: prismesh-core
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: prismesh-worker
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
automountServiceAccountToken: false
---
# Empty on purpose: the pods of the control-plane nodes fill this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: prismesh
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
---
# Empty on purpose: the pods of the control-plane nodes fill this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: prismesh-sealing-key
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: prismesh
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
data:
  settings.yaml: |
    ca: /etc/prismesh-chart/ca.crt
    state-dir: /var/lib/prismesh/60745
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: prismesh-core
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [prismesh], verbs: [get, watch, update]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [prismesh-sealing-key], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: prismesh-worker
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [prismesh], verbs: [get, watch]}
---
# The sidecars find the load balancer in this ConfigMap. kubeadm lets only anonymous users read it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: prismesh
  namespace: kube-public
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cluster-info], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: prismesh-core
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: prismesh-core}
subjects:
  - {kind: ServiceAccount, name: prismesh-core, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: prismesh-worker
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: prismesh-worker}
subjects:
  - {kind: ServiceAccount, name: prismesh-worker, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: prismesh
  namespace: kube-public
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: prismesh}
subjects:
  - {kind: ServiceAccount, name: prismesh-core, namespace: kube-system}
  - {kind: ServiceAccount, name: prismesh-worker, namespace: kube-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: prismesh-core
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
spec:
  updateStrategy: {"type":"RollingUpdate"}
  selector:
    matchLabels:
      app.kubernetes.io/name: prismesh
      app.kubernetes.io/instance: prismesh
      app.kubernetes.io/component: core
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: prismesh
        # Some settings need a restart.
        checksum/config: "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"
      labels:
        app.kubernetes.io/name: prismesh
        app.kubernetes.io/instance: prismesh
        app.kubernetes.io/component: core
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      serviceAccountName: prismesh-core
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations: [{"operator":"Exists"}]
      nodeSelector: {"kubernetes.io/os":"linux"}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: node-role.kubernetes.io/control-plane
                    operator: Exists
      securityContext:
        runAsUser: 60745
        runAsGroup: 60745
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Writes the agent's files, and loads the rules. kubelet starts this container before the agent, and stops it after the agent.
        - name: sidecar
          restartPolicy: Always
          image: localhost/prismesh:0.1.0
          imagePullPolicy: IfNotPresent
          command:
            - /prismesh
            - sidecar
            - --settings=/etc/prismesh-chart/settings.yaml
            - --user=60745
            - "--apiserver=$(HOST_IP):6443"
          env:
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "127.0.0.1:7446"
            - name: PRISMESH_SECRET
              value: prismesh
            - name: PRISMESH_SEALING_KEY
              value: /etc/prismesh/sealing-key
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
          # An agent that starts before its files exist would use the configuration of the previous pod.
          startupProbe:
            exec: {command: [/prismesh, key, list, /etc/prismesh/keyring]}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          resources: {"requests":{"cpu":"5m","memory":"16Mi"}}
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
          image: localhost/prismesh:0.1.0
          imagePullPolicy: IfNotPresent
          command: [/prismesh, run]
          env:
            - name: PRISMESH_CONFIG
              value: /etc/prismesh/config.yaml
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "127.0.0.1:7446"
            - name: RUNTIME_DIRECTORY
              value: /run/prismesh
          ports:
            - {name: admin, containerPort: 7446}
          livenessProbe:
            httpGet: {host: "127.0.0.1", port: admin, path: /healthz}
            timeoutSeconds: 5
            # A frozen process does not react to SIGTERM.
            terminationGracePeriodSeconds: 1
          readinessProbe:
            httpGet: {host: "127.0.0.1", port: admin, path: /readyz}
            periodSeconds: 3
          resources: {"requests":{"cpu":"25m","memory":"64Mi"}}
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
              - configMap: {name: prismesh}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt, mode: 292}]} # 0444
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
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: prismesh-worker
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
    app.kubernetes.io/instance: prismesh
spec:
  updateStrategy: {"type":"RollingUpdate"}
  selector:
    matchLabels:
      app.kubernetes.io/name: prismesh
      app.kubernetes.io/instance: prismesh
      app.kubernetes.io/component: worker
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: prismesh
        # Some settings need a restart.
        checksum/config: "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"
      labels:
        app.kubernetes.io/name: prismesh
        app.kubernetes.io/instance: prismesh
        app.kubernetes.io/component: worker
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      serviceAccountName: prismesh-worker
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations: [{"operator":"Exists"}]
      nodeSelector: {"kubernetes.io/os":"linux"}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: node-role.kubernetes.io/control-plane
                    operator: DoesNotExist
      securityContext:
        runAsUser: 60745
        runAsGroup: 60745
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Writes the agent's files, and loads the rules. kubelet starts this container before the agent, and stops it after the agent.
        - name: sidecar
          restartPolicy: Always
          image: localhost/prismesh:0.1.0
          imagePullPolicy: IfNotPresent
          command:
            - /prismesh
            - sidecar
            - --settings=/etc/prismesh-chart/settings.yaml
            - --user=60745
          env:
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "127.0.0.1:7446"
            - name: PRISMESH_SECRET
              value: prismesh
          # An agent that starts before its files exist would use the configuration of the previous pod.
          startupProbe:
            exec: {command: [/prismesh, key, list, /etc/prismesh/keyring]}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          resources: {"requests":{"cpu":"5m","memory":"16Mi"}}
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
          image: localhost/prismesh:0.1.0
          imagePullPolicy: IfNotPresent
          command: [/prismesh, run]
          env:
            - name: PRISMESH_CONFIG
              value: /etc/prismesh/config.yaml
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "127.0.0.1:7446"
            - name: RUNTIME_DIRECTORY
              value: /run/prismesh
          ports:
            - {name: admin, containerPort: 7446}
          livenessProbe:
            httpGet: {host: "127.0.0.1", port: admin, path: /healthz}
            timeoutSeconds: 5
            # A frozen process does not react to SIGTERM.
            terminationGracePeriodSeconds: 1
          readinessProbe:
            httpGet: {host: "127.0.0.1", port: admin, path: /readyz}
            periodSeconds: 3
          resources: {"requests":{"cpu":"25m","memory":"64Mi"}}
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
              - configMap: {name: prismesh}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt, mode: 292}]} # 0444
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
