# A node that was off and one without gossip miss the order, and obey it when they are back. The pause then expires by itself.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 6}]
  balancer: 0
  leaders: 12
  quiet: 18
steps:
  - {at: 0s, lasts: 25s, power-off: {of: [worker-1, worker-2]}}
  - {at: 12s, lasts: 18s, partition: {of: [cp-3, worker-3, worker-4], only: gossip}}
  - {at: 20s, pause: {of: cp-1, for: 45s}}
  - {at: 45s, lasts: 9s, apiserver: {of: cp-2, mode: hung}}
  - {at: 72s, lasts: 20s, apiserver: {of: cp-1, mode: hung}}
lasts: 95s
