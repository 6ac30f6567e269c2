# All apiservers are at 70% of their capacity, and one client alone overloads any of them.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 60
  request-every: 0
steps:
  - {at: 20s, apiserver: {of: cp-*, mode: {capacity: 143}}}
  - {at: 35s, heavy-client: {of: worker-1, percent: 200}}
lasts: 155s
