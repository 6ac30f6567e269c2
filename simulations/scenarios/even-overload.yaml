# All apiservers lose a third of their capacity, and there is no gossip. The nodes' checks must not make that worse.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 57}]
  balancer: 0
  request-every: 30s
steps:
  - {at: 0s, partition: {of: worker-*, only: gossip}}
  - {at: 20s, apiserver: {of: cp-*, mode: {capacity: 67}}}
lasts: 60s
