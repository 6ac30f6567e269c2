# One apiserver drops new connections for so long that it closes the agents' idle connections for pings. Those of the clients must stay.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  execs: 3
  quiet: 12
steps:
  - {at: 10s, lasts: 2m, apiserver: {of: cp-1, mode: queue-full}}
lasts: 140s
