# An apiserver has closed its port and still serves its watches, when its machine loses power.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  request-every: 0
steps:
  - {at: 10s, shutdown: {of: cp-1}}
  - {at: 13s, power-off: {of: cp-1}}
lasts: 65s
