# An apiserver gets little CPU time. It still answers, but too late for a leader.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  request-every: 0
steps:
  - {at: 35s, lasts: 30s, apiserver: {of: cp-1, mode: starved}}
lasts: 70s
