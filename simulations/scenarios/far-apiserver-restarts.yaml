# An unused apiserver, 8 ms away, is not ready for 3 s. No watch may be cut, and it must not become preferred.
cluster:
  zones: [[0.3, 8, 30], [8, 0.3, 30], [30, 30, 0.3]]
  nodes: [{control-plane: true}, {control-plane: true, zone: 1}, {control-plane: true, zone: 2}, {count: 2}]
  balancer: 0
  listed: true
  leaders: 10
  request-every: 0
  config: "rebalance-after: 1m"
steps:
  - {at: 30s, lasts: 3s, apiserver: {of: cp-2, mode: not-ready}}
lasts: 620s
