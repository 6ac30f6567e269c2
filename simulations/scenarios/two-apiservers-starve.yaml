# Two apiservers are starved 15 s apart, and the third is healthy.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 35s, lasts: 45s, apiserver: {of: cp-1, mode: starved}}
  - {at: 50s, lasts: 30s, apiserver: {of: cp-2, mode: starved}}
lasts: 85s
