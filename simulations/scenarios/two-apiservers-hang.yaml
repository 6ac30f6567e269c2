# Two apiservers hang 15 s apart, and the third is healthy.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 10s, lasts: 35s, apiserver: {of: cp-1, mode: hung}}
  - {at: 25s, lasts: 20s, apiserver: {of: cp-2, mode: hung}}
lasts: 50s
