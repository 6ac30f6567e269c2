# prismesh as DaemonSets, made from the Helm chart. Set the seeds, and create the two Secrets that the volumes name.
# Do not point kubelet at these agents: after a reboot, kubelet needs the API to start them.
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
  config.yaml: |
    cluster: kubernetes
    seeds:
    - 10.0.0.11:7447
    - 10.0.0.12:7447
    - 10.0.0.13:7447
    keyring: /etc/prismesh/keyring
    ca: /etc/prismesh/ca.crt
    state-dir: /var/lib/prismesh/state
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
  selector:
    matchLabels:
      app.kubernetes.io/name: prismesh
      app.kubernetes.io/instance: prismesh
      app.kubernetes.io/component: core
  template:
    metadata:
      annotations:
        # Some settings need a restart.
        checksum/config: "9a29a1ac0758cd9df49870e5b07dc96339c0aec6d54475fb7562e207fe1d0584"
      labels:
        app.kubernetes.io/name: prismesh
        app.kubernetes.io/instance: prismesh
        app.kubernetes.io/component: core
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: node-role.kubernetes.io/control-plane
                    operator: Exists
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: prismesh
          image: localhost/prismesh:0.1.0
          command: [/prismesh, run, --config, /etc/prismesh/config.yaml]
          env:
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "127.0.0.1:7446"
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - name: PRISMESH_APISERVERS
              value: "$(HOST_IP):6443"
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
          resources:
            requests:
              cpu: 25m
              memory: 64Mi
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
              - configMap: {name: prismesh}
              - configMap: {name: kube-root-ca.crt}
              - secret: {name: prismesh-full-keyring}
        - name: state
          emptyDir: {}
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
  selector:
    matchLabels:
      app.kubernetes.io/name: prismesh
      app.kubernetes.io/instance: prismesh
      app.kubernetes.io/component: worker
  template:
    metadata:
      annotations:
        # Some settings need a restart.
        checksum/config: "9a29a1ac0758cd9df49870e5b07dc96339c0aec6d54475fb7562e207fe1d0584"
      labels:
        app.kubernetes.io/name: prismesh
        app.kubernetes.io/instance: prismesh
        app.kubernetes.io/component: worker
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: node-role.kubernetes.io/control-plane
                    operator: DoesNotExist
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: prismesh
          image: localhost/prismesh:0.1.0
          command: [/prismesh, run, --config, /etc/prismesh/config.yaml]
          env:
            - name: PRISMESH_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: PRISMESH_ADMIN
              value: "127.0.0.1:7446"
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
          resources:
            requests:
              cpu: 25m
              memory: 64Mi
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
              - configMap: {name: prismesh}
              - configMap: {name: kube-root-ca.crt}
              - secret: {name: prismesh-reader-keyring}
        - name: state
          emptyDir: {}
