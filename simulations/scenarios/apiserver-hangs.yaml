# An apiserver hangs. Its kernel still accepts connections, so a TCP check notices nothing.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  execs: 3
steps:
  - {at: 10s, lasts: 25s, apiserver: {of: cp-1, mode: hung}}
lasts: 40s
