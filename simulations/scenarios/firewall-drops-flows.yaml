# A firewall fails over without its table. The workers' open connections fall silent, and new ones work.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
steps:
  - {at: 10s, drop-flows: {of: worker-*}}
lasts: 30s
