# New connections are most of the load, and one apiserver is weak. Sending them all elsewhere would tip the others over.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 12
  request-every: 250ms
steps:
  - {at: 35s, apiserver: {of: cp-1, mode: {capacity: 85}}}
  - {at: 35s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 111}}}
lasts: 95s
