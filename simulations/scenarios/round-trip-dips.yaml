# The round trip to cp-2 dips from 9 to 3 ms for 20 s, so it joins the preferred apiservers. No watch may be cut for that.
cluster:
  zones: [[0.3, 3, 30], [3, 0.3, 30], [30, 30, 0.3]]
  nodes: [{control-plane: true}, {control-plane: true, zone: 1}, {control-plane: true, zone: 2}, {count: 2}]
  balancer: 0
  listed: true
  leaders: 10
  request-every: 0
  config: "rebalance-after: 1m"
steps:
  - {at: 0s, lasts: 30s, latency: {of: cp-2, ms: 3}}
  - {at: 50s, latency: {of: cp-2, ms: 3}}
lasts: 620s
