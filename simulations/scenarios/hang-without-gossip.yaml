# A firewall blocks UDP, so the agents have only the list of the Service. Then an apiserver hangs.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  listed: true
  request-every: 0
steps:
  - {at: 0s, partition: {of: "*", from: "*", only: gossip}}
  - {at: 20s, lasts: 25s, apiserver: {of: cp-1, mode: hung}}
lasts: 50s
