# An apiserver answers pings and no request, as when nothing reads its audit log.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
steps:
  - {at: 35s, lasts: 20s, apiserver: {of: cp-1, mode: stuck}}
lasts: 60s
