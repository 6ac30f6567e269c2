# The etcd members stall in turn, as in a defragmentation, with the advised 30 s between them.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  execs: 3
steps:
  - {at: 10s, lasts: 8s, apiserver: {of: cp-1, mode: etcd-frozen}}
  - {at: 48s, lasts: 8s, apiserver: {of: cp-2, mode: etcd-frozen}}
  - {at: 86s, lasts: 8s, apiserver: {of: cp-3, mode: etcd-frozen}}
lasts: 100s
