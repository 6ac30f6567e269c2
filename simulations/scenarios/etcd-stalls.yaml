# etcd stalls for all apiservers, as during a long election. No client has a better place to go.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  execs: 3
steps:
  - {at: 10s, lasts: 15s, apiserver: {of: cp-*, mode: etcd-frozen}}
lasts: 40s
