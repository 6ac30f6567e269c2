# All apiservers are at 80% of their capacity, and one starves. Only as many clients may leave as the others have room for.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 60
  request-every: 0
steps:
  - {at: 20s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 125}}}
  - {at: 55s, lasts: 20s, apiserver: {of: cp-1, mode: starved}}
lasts: 115s
