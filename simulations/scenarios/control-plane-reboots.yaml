# Two control-plane nodes reboot in turn. The agent gets SIGTERM with its apiserver and etcd, or 2 s before them.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
steps:
  - {at: 10s, lasts: 35s, agent-stopped: {of: cp-1}}
  - {at: 10s, lasts: 35s, shutdown: {of: cp-1}}
  - {at: 10s, lasts: 25s, apiserver: {of: cp-1, mode: etcd-frozen}}
  - {at: 35s, lasts: 10s, power-off: {of: cp-1}}
  - {at: 63s, agent-stopped: {of: cp-2}}
  - {at: 65s, shutdown: {of: cp-2}}
  - {at: 65s, apiserver: {of: cp-2, mode: etcd-frozen}}
lasts: 90s
