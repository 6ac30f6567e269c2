# A worker reboots while the load balancer and all gossip are down. It has only what it remembers.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  seeds: cp-1
steps:
  - {at: 15s, balancer: {mode: refusing}}
  - {at: 15s, partition: {of: worker-*, only: gossip}}
  - {at: 20s, lasts: 5s, power-off: {of: worker-1}}
lasts: 45s
