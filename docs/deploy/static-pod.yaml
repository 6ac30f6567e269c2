# prismesh as a static pod. Needs /etc/prismesh, readable by group 65532, and /var/lib/prismesh, owned by user 65532.
apiVersion: v1
kind: Pod
metadata:
  name: prismesh
  namespace: kube-system
  labels:
    app.kubernetes.io/name: prismesh
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: prismesh
      image: localhost/prismesh:0.1.0
      command: [/prismesh, run, --config, /etc/prismesh/config.yaml]
      ports:
        - {name: admin, containerPort: 7446}
      livenessProbe:
        httpGet: {host: 127.0.0.1, port: admin, path: /healthz}
        timeoutSeconds: 5
        # A frozen process does not react to SIGTERM.
        terminationGracePeriodSeconds: 1
      resources:
        requests: {cpu: 25m, memory: 64Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: config, mountPath: /etc/prismesh, readOnly: true}
        - {name: pki, mountPath: /etc/kubernetes/pki, readOnly: true}
        - {name: state, mountPath: /var/lib/prismesh}
  volumes:
    - name: config
      hostPath: {path: /etc/prismesh, type: Directory}
    # The directory, because a mounted file would hide a new CA. Only root can read the keys in it.
    - name: pki
      hostPath: {path: /etc/kubernetes/pki, type: Directory}
    - name: state
      hostPath: {path: /var/lib/prismesh, type: Directory}
