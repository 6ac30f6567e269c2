image:
  # A published chart names its own image here. Change that for a copy in your registry.
  repository: ""
  # These two select another image than the chart's own. A digest, such as sha256:0a1b..., replaces the tag.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Redirects the address of the load balancer or the local proxy, which kubelet and kube-proxy use, to the agent.
redirect: true
# Set this if the load balancer's port is 443, and serves no other site, except by SNI.
dedicatedPort: false
# During a fault, steers pods to a ready apiserver. Gives the container root-service CAP_SYS_ADMIN, to enter the networks of pods,
# and CAP_DAC_READ_SEARCH, to see the iptables of pods with `hostUsers: false`.
pods: false
# Keeps the load balancer's last addresses in each node's /etc/hosts while its name does not resolve. Mounts that file writable.
hostsFallback: false
# Creates a token that never expires, for apiservers that refuse anonymous requests for /readyz. Turn it off if yours allow them.
probeToken: true

# Settings of the agents, as in /etc/prismesh/config.yaml. They replace what the pods find out, such as seeds and redirect.
config: {}

# The pods on nodes with this label make and hold the signing keyring. If no node has the label, the agents have no gossip, and are degraded.
controlPlaneLabel: node-role.kubernetes.io/control-plane
# The family of the nodes' primary addresses, IPv4 or IPv6. With podMonitor, the admin port listens in this family.
ipFamily: IPv4
adminPort: 7446
# The agent's user and group. No other program in a node's network may run as this user. The package has 60746.
user: 60745

tolerations:
  - operator: Exists
nodeSelector:
  kubernetes.io/os: linux
# maxSurge is not possible, because a node has room for one agent.
updateStrategy:
  type: RollingUpdate
resources:
  requests: {cpu: 25m, memory: 64Mi}
rootServiceResources:
  requests: {cpu: 5m, memory: 16Mi}

# Needs the Prometheus Operator. Opens the admin port on all addresses of each node.
podMonitor:
  enabled: false
  labels: {}
# Needs the Prometheus Operator.
prometheusRule:
  enabled: false
  labels: {}
# A ConfigMap for Grafana's dashboard sidecar.
dashboard:
  enabled: false
  labels: {grafana_dashboard: "1"}
