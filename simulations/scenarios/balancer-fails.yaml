# The load balancer hangs, and later crashes.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 10s, lasts: 20s, balancer: {mode: hung}}
  - {at: 35s, lasts: 15s, balancer: {mode: refusing}}
lasts: 55s
