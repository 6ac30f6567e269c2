# An upgrade restarts the apiservers of three zones. A quarter of an hour later, each zone is back on its own apiserver.
cluster:
  zones: [[2, 20, 20], [20, 2, 20], [20, 20, 2]]
  nodes:
    - {control-plane: true, zone: 0}
    - {control-plane: true, zone: 1}
    - {control-plane: true, zone: 2}
    - {name: east, count: 199, zone: 0}
    - {name: north, count: 149, zone: 1}
    - {name: west, count: 149, zone: 2}
  balancer: 0
  listed: true
  leaders: 100
  request-every: 0
  config: "rebalance-after: 1m"
steps:
  - {at: 20s, lasts: 15s, shutdown: {of: cp-1}}
  - {at: 50s, lasts: 15s, shutdown: {of: cp-2}}
  - {at: 80s, lasts: 15s, shutdown: {of: cp-3}}
lasts: 1060s
