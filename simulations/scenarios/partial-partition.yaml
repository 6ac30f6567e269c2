# One worker cannot reach one apiserver, which works for all other nodes.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 24
steps:
  - {at: 10s, lasts: 25s, partition: {of: worker-1, from: cp-1}}
lasts: 40s
