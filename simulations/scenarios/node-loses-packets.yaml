# A worker's own link loses 20% of its packets, so all apiservers look bad to it.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 35s, lasts: 40s, loss: {of: worker-1, share: 0.2}}
lasts: 80s
