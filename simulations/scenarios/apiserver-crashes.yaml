# One apiserver crashes, and another one before the first is back.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 10s, lasts: 20s, apiserver: {of: cp-1, mode: refusing}}
  - {at: 20s, lasts: 20s, apiserver: {of: cp-2, mode: refusing}}
lasts: 45s
