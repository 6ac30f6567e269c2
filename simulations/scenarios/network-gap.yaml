# The workers have no network for 8 s.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  execs: 3
steps:
  - {at: 10s, lasts: 8s, partition: {of: worker-*}}
lasts: 35s
