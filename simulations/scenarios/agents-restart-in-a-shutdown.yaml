# A machine loses power during its apiserver's shutdown, and the workers' agents restart before they have noticed.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 2}]
  listed: true
  leaders: 10
  pods: 2
  request-every: 0
steps:
  - {at: 8s, shutdown: {of: cp-1}}
  - {at: 11s, power-off: {of: cp-1}}
  - {at: 13s, agent-restart: {of: worker-*}}
lasts: 28s
