# An apiserver is slow for half a minute, and then starves.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 9}]
  balancer: 0
  leaders: 60
  pods: 9
  request-every: 0
steps:
  - {at: 20s, lasts: 30s, apiserver: {of: cp-1, mode: {slow: 300}}}
  - {at: 50s, lasts: 30s, apiserver: {of: cp-1, mode: starved}}
lasts: 85s
