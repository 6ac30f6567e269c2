# No new connection reaches an apiserver for two minutes, as with a full conntrack table. The old ones still work.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  execs: 3
  quiet: 6
steps:
  - {at: 10s, lasts: 2m, apiserver: {of: cp-*, mode: queue-full}}
lasts: 140s
