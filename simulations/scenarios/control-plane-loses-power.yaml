# A control-plane node loses power, so no agent reports the failure of its apiserver.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  request-every: 0
  execs: 3
steps:
  - {at: 10s, lasts: 25s, power-off: {of: cp-1}}
lasts: 45s
