# An apiserver has closed its port and still serves its watches, when its member of etcd stops.
# No agent can ask that apiserver, so nothing shows the fault.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  kubelet-watches: 30
steps:
  - {at: 10s, lasts: 70s, shutdown: {of: cp-1}}
  - {at: 20s, lasts: 25s, apiserver: {of: cp-1, mode: etcd-frozen}}
lasts: 85s
