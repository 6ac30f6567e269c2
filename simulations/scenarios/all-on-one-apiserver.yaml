# All clients have connected while two apiservers were away, and now overload the third. They must spread out.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 60
  request-every: 0
steps:
  - {at: 0s, lasts: 15s, partition: {of: [cp-2, cp-3], only: api}}
  - {at: 55s, apiserver: {of: cp-*, mode: {capacity: 222}}}
lasts: 115s
