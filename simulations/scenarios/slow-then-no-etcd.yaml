# One apiserver is slow for a while. Soon afterwards, another one loses etcd.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
steps:
  - {at: 35s, lasts: 12s, apiserver: {of: cp-1, mode: {slow: 800}}}
  - {at: 55s, lasts: 25s, apiserver: {of: cp-2, mode: etcd-frozen}}
lasts: 85s
