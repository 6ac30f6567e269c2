# The events name a pause, the resets that it holds back, and those after its end.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 6}]
  etcd: external
  balancer: 0
  leaders: 27
  request-every: 0
steps:
  - {at: 20s, pause: {of: cp-1, for: 2h}}
  - {at: 25s, lasts: 20s, apiserver: {of: cp-2, mode: hung}}
  - {at: 48s, agent-restart: {of: [worker-1, worker-4]}}
  - {at: 62s, pause: {of: cp-2, for: 0}}
  - {at: 68s, lasts: 20s, apiserver: {of: cp-3, mode: hung}}
lasts: 95s
