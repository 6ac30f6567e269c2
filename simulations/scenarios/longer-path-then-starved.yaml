# The workers' round trips rise by 0.12 s, and then an apiserver starves. They must leave it as fast as without the longer path.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  request-every: 0
steps:
  - {at: 5s, latency: {of: worker-*, ms: 60}}
  - {at: 40s, lasts: 30s, apiserver: {of: cp-1, mode: starved}}
lasts: 75s
