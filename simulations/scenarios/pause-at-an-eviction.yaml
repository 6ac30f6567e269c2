# The load balancer and one apiserver are down, and a second loses etcd. The third pauses while the clients fail over to it.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 6}]
  etcd: external
  balancer: 0
  leaders: 18
  pods: 6
  request-every: 0
steps:
  - {at: 5s, balancer: {mode: refusing}}
  - {at: 5s, apiserver: {of: cp-3, mode: refusing}}
  - {at: 20s, apiserver: {of: cp-1, mode: etcd-frozen}}
  - {at: 25500ms, lasts: 2s, apiserver: {of: cp-2, mode: hung}}
lasts: 45s
