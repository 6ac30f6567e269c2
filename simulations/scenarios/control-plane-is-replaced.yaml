# A fourth control-plane node joins, and then the first three go for good. They were the seeds.
cluster:
  nodes: [{control-plane: true, count: 4}, {count: 3}]
  etcd: external
  leaders: 7
  seeds: [cp-1, cp-2, cp-3]
steps:
  - {at: 0s, lasts: 10s, power-off: {of: cp-4}}
  - {at: 25s, power-off: {of: [cp-1, cp-2, cp-3]}}
lasts: 50s
