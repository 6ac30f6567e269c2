# A firewall blocks UDP, and nothing else fails.
cluster:
  nodes: [{control-plane: true}, {count: 3}]
  leaders: 3
  listed: true
steps:
  - {at: 0s, partition: {of: worker-*, only: gossip}}
lasts: 65s
