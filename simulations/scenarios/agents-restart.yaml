# All agents are upgraded, and again 3 s into a hang. They hand their connections over.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  execs: 3
  downloads: 3
steps:
  - {at: 10s, agent-restart: {of: "*"}}
  - {at: 20s, lasts: 20s, apiserver: {of: cp-1, mode: hung}}
  - {at: 23s, agent-restart: {of: worker-*}}
lasts: 45s
