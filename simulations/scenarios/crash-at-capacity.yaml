# A crash leaves two apiservers at 100% of their capacity. Clients must not circle between them.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 60
  request-every: 0
steps:
  - {at: 35s, apiserver: {of: cp-1, mode: refusing}}
  - {at: 35s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 150}}}
lasts: 155s
