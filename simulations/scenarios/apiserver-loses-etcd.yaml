# One apiserver loses etcd. A moment before, another one has paused, which must not delay the failover.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  leaders: 9
steps:
  - {at: 15s, lasts: 22s, apiserver: {of: cp-2, mode: etcd-frozen}}
  - {at: 10s, lasts: 100ms, apiserver: {of: cp-1, mode: hung}}
lasts: 40s
