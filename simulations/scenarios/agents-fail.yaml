# All agents are killed. The redirect fails open, so clients use the load balancer.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 10s, lasts: 20s, agent-killed: {of: "*"}}
lasts: 40s
