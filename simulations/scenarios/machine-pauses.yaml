# A control-plane machine pauses for 6 s, as for a snapshot. Leaders fail over, and sessions of `exec` go on.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  execs: 12
steps:
  - {at: 10s, lasts: 6s, apiserver: {of: cp-1, mode: dropping}}
lasts: 25s
