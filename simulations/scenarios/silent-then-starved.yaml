# Two apiservers are slow for a short time, while their nodes send no figures. Then the third starves, with all clients on it.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 18
  request-every: 0
steps:
  - {at: 35s, lasts: 12s, apiserver: {of: [cp-1, cp-3], mode: {slow: 800}}}
  - {at: 35s, lasts: 12s, partition: {of: [cp-1, cp-3], only: gossip}}
  - {at: 90s, lasts: 30s, apiserver: {of: cp-2, mode: starved}}
lasts: 125s
