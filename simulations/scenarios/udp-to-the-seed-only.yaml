# A firewall lets the workers gossip with their seed only. The seed's apiserver then crashes.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  seeds: cp-2
  leaders: 3
steps:
  - {at: 0s, partition: {of: worker-*, from: [cp-1, cp-3], only: gossip}}
  - {at: 15s, apiserver: {of: cp-2, mode: refusing}}
lasts: 35s
