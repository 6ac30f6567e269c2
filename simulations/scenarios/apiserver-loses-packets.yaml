# An apiserver loses 30% of its packets.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 35s, lasts: 40s, loss: {of: cp-1, share: 0.3}}
lasts: 80s
