# In a cluster of 5,000 nodes, one apiserver hangs, one loses etcd, and one loses power. A gap in the network and an overload follow.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 4997}]
  balancer: 0
  leaders: 100
  pods: 50
  request-every: 60s
steps:
  - {at: 30s, lasts: 12s, apiserver: {of: cp-1, mode: hung}}
  - {at: 55s, lasts: 12s, apiserver: {of: cp-2, mode: etcd-frozen}}
  - {at: 80s, lasts: 12s, power-off: {of: cp-3}}
  - {at: 105s, lasts: 8s, partition: {of: worker-*}}
  - {at: 125s, apiserver: {of: cp-*, mode: {capacity: 67}}}
lasts: 155s
