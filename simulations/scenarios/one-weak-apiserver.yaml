# One apiserver is at 130% of its capacity, and the others at 90%. Clients must not circle between them.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 60
  request-every: 0
steps:
  - {at: 35s, apiserver: {of: cp-1, mode: {capacity: 77}}}
  - {at: 35s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 111}}}
lasts: 155s
