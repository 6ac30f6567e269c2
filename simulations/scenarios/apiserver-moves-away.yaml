# The path to an apiserver becomes 60 ms longer, so new connections avoid it.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 5s, latency: {of: cp-1, ms: 30}}
lasts: 50s
