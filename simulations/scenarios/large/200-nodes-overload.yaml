# All apiservers of 200 nodes are short of capacity, one more than the others.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 197}]
  balancer: 0
  leaders: 150
  request-every: 60s
steps:
  - {at: 40s, lasts: 80s, apiserver: {of: cp-1, mode: {capacity: 50}}}
  - {at: 40s, lasts: 80s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 120}}}
lasts: 130s
