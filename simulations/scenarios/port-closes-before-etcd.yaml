# A reboot in which the apiserver closes its port just before its member of etcd stops. It keeps its watches, without events.
# Their bookmarks keep the leaders' connections from falling silent.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 6}]
  balancer: 0
  leaders: 12
  pods: 6
  leader-watches: 55
  request-every: 0
steps:
  - {at: 10s, agent-stopped: {of: cp-1}}
  - {at: 10s, shutdown: {of: cp-1}}
  - {at: 10500ms, apiserver: {of: cp-1, mode: etcd-frozen}}
lasts: 75s
