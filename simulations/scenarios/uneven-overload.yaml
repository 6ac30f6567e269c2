# All apiservers are short of capacity, one more than the others. Evicting its clients can overload those too.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 12}]
  balancer: 0
  leaders: 45
  request-every: 10s
steps:
  - {at: 35s, lasts: 60s, apiserver: {of: cp-1, mode: {capacity: 50}}}
  - {at: 35s, lasts: 60s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 120}}}
lasts: 100s
