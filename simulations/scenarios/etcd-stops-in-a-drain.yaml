# An apiserver has closed its port and still serves its watches, when its member of etcd stops.
# No agent can notice that, so those watches are stale for a while: a limit of promise 2.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  pods: 3
steps:
  - {at: 10s, lasts: 70s, shutdown: {of: cp-1}}
  - {at: 20s, lasts: 25s, apiserver: {of: cp-1, mode: etcd-frozen}}
lasts: 85s
