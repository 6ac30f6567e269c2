# Faults of 3 s, as in the live migration of a virtual machine. They must cut nothing.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
  execs: 6
steps:
  - {at: 10s, lasts: 3s, apiserver: {of: cp-1, mode: hung}}
  - {at: 20s, lasts: 3s, apiserver: {of: cp-2, mode: dropping}}
  - {at: 55s, lasts: 3s, partition: {of: worker-1}}
  - {at: 60s, lasts: 3s, agent-frozen: {of: worker-2}}
lasts: 75s
