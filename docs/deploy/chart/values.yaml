# Settings of the agents, as in /etc/prismesh/config.yaml. The chart sets node, admin, keyring, ca, state-dir and apiservers.
config:
  cluster: kubernetes
  # Required: the control-plane nodes, such as ["10.0.0.11:7447", "10.0.0.12:7447"].
  seeds: []

image:
  # No image is published. Push the one that you have built to your registry.
  repository: localhost/prismesh
  # The default is the chart's appVersion.
  tag: ""
imagePullSecrets: []

# Existing Secrets, each with the key `keyring`.
keyringSecrets:
  core: prismesh-full-keyring
  worker: prismesh-reader-keyring

# Nodes with this label run an apiserver at their node address and this port.
controlPlaneLabel: node-role.kubernetes.io/control-plane
apiserverPort: 6443
# The family of the nodes' primary addresses: IPv4 or IPv6.
ipFamily: IPv4
adminPort: 7446

resources:
  requests: {cpu: 25m, memory: 64Mi}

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
