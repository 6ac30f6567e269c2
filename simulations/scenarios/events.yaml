# What `prismesh events` would show: `RUST_LOG=prismesh::gossip::journal=info` prints each control-plane node's entries.
# During a hang, two workers have no gossip. They report when it is back, also to a control-plane node whose agent has restarted.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 6}]
  balancer: 0
  leaders: 27
  request-every: 0
steps:
  - {at: 18s, lasts: 30s, partition: {of: [worker-1, worker-2], only: gossip}}
  - {at: 20s, lasts: 12s, apiserver: {of: cp-2, mode: hung}}
  - {at: 44s, agent-restart: {of: [cp-1, worker-3]}}
  - {at: 50s, drop-flows: {of: worker-4}}
  - {at: 66s, balancer: {mode: refusing}}
lasts: 85s
