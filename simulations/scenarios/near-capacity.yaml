# All apiservers are at 90% of their capacity, so chance overloads one. If all its clients left at once, they would overload the others.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 60
  request-every: 0
steps:
  - {at: 35s, apiserver: {of: cp-*, mode: {capacity: 111}}}
lasts: 155s
