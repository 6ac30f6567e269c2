# A pause outlasts restarts of all agents, and the node that has begun it. After `resume` on another node, a hang costs no lease.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 6}]
  etcd: external
  balancer: 0
  leaders: 12
  pods: 3
  quiet: 9
steps:
  - {at: 20s, pause: {of: cp-1, for: 2h}}
  - {at: 24s, lasts: 9s, apiserver: {of: cp-2, mode: hung}}
  - {at: 36s, agent-killed: {of: cp-1}}
  - {at: 38s, lasts: 14s, partition: {of: "worker-*", only: gossip}}
  - {at: 40s, agent-restart: {of: ["worker-*", cp-2, cp-3]}}
  - {at: 42s, lasts: 9s, apiserver: {of: cp-3, mode: hung}}
  - {at: 70s, pause: {of: cp-3, for: 0}}
  - {at: 75s, lasts: 20s, apiserver: {of: cp-2, mode: hung}}
lasts: 100s
