# All apiservers are overloaded while nodes that have started together renew their connections for pings.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 97}]
  balancer: 0
  leaders: 0
  request-every: 30s
steps:
  - {at: 60s, apiserver: {of: cp-*, mode: {capacity: 67}}}
# Long enough for the leases of kubelets to expire in both runs.
lasts: 180s
