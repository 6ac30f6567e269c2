# The apiservers shut down gracefully in turn, as in an upgrade. Only the first has a shutdown delay.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  execs: 6
  quiet: 6
steps:
  - {at: 10s, lasts: 20s, shutdown: {of: cp-1, delay: 5s}}
  - {at: 35s, lasts: 15s, shutdown: {of: cp-2}}
  - {at: 55s, lasts: 15s, shutdown: {of: cp-3}}
lasts: 75s
