# In a cluster of 5,000 nodes, one apiserver hangs. Later, another loses etcd.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 4997}]
  balancer: 0
  leaders: 100
  pods: 50
  request-every: 60s
steps:
  - {at: 30s, lasts: 15s, apiserver: {of: cp-1, mode: hung}}
  - {at: 55s, lasts: 15s, apiserver: {of: cp-2, mode: etcd-frozen}}
lasts: 70s
