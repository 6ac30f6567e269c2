# The nearest apiserver passes its health check, but answers 401 to clients. The others are 4 ms farther.
cluster:
  zones: [[2, 6, 6], [6, 2, 6], [6, 6, 2]]
  nodes: [{control-plane: true}, {control-plane: true, zone: 1}, {control-plane: true, zone: 2}, {count: 6}]
  balancer: 0
  listed: true
  leaders: 6
  request-every: 0
steps:
  - {at: 15s, apiserver: {of: cp-1, mode: unauthorized}}
lasts: 45s
