# In a cluster of 5,000 nodes whose UDP is blocked, a control-plane node loses power.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 4997}]
  balancer: 0
  leaders: 100
  pods: 50
  request-every: 60s
steps:
  - {at: 0s, partition: {of: worker-*, only: gossip}}
  - {at: 20s, power-off: {of: cp-1}}
lasts: 40s
