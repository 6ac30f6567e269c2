# The add-ons of pods.sh, beside kubeadm's CoreDNS. All pods of a trial share one account.
apiVersion: v1
kind: ServiceAccount
metadata: {name: trial}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: trial}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: trial, namespace: default}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: network-policy}
spec:
  selector: {matchLabels: {app: network-policy}}
  template:
    metadata: {labels: {app: network-policy}}
    spec:
      serviceAccountName: trial
      hostNetwork: true
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: no-kube-router, operator: DoesNotExist}]}]
      containers:
        - name: network-policy
          image: shell:1
          command: [/opt/kubernetes/network-policy, --service-cluster-ip-range=10.96.0.0/12]
          env: [{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          securityContext: {capabilities: {add: [NET_ADMIN, NET_RAW]}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: ingress, labels: {ingress: ""}}
spec:
  selector: {matchLabels: {app: ingress}}
  template:
    metadata: {labels: {app: ingress}}
    spec:
      serviceAccountName: trial
      containers:
        - name: traefik
          image: shell:1
          command:
            - /opt/kubernetes/ingress/bin/traefik
            - --entrypoints.web.address=:80
            - --providers.kubernetesingress
            # By default, traefik delays a change by up to two seconds.
            - --providers.providersthrottleduration=100ms
            - --global.checknewversion=false
            - --ping.entrypoint=web
          ports: [{containerPort: 80, hostPort: 80}]
          startupProbe: {httpGet: {path: /ping, port: 80}, periodSeconds: 1, failureThreshold: 120}
---
# The backend of new Services.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web, labels: {ingress: ""}}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: shell:1, command: [/opt/kubernetes/file-server, /tmp]}]
