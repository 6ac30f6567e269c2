# An apiserver and its member of etcd stop together, as when their manifests are moved away.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
steps:
  - {at: 10s, lasts: 30s, shutdown: {of: cp-1}}
  - {at: 10s, lasts: 30s, apiserver: {of: cp-1, mode: etcd-frozen}}
lasts: 50s
