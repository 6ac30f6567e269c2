# In a cluster of 5,000 nodes whose UDP is blocked, one apiserver hangs, and one loses power. A gap in the network and an overload follow.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 4997}]
  balancer: 0
  leaders: 100
  pods: 50
  request-every: 60s
steps:
  - {at: 0s, partition: {of: worker-*, only: gossip}}
  - {at: 20s, lasts: 12s, apiserver: {of: cp-1, mode: hung}}
  - {at: 45s, lasts: 12s, power-off: {of: cp-2}}
  - {at: 70s, lasts: 8s, partition: {of: worker-*}}
  - {at: 90s, apiserver: {of: cp-*, mode: {capacity: 67}}}
lasts: 120s
