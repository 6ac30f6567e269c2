# The keys and faults that the first release lacks.
cluster:
  nodes:
    - {control-plane: true, count: 2}
    - {control-plane: true, first-release: true}
    - {count: 3}
    - {name: old, count: 3, first-release: true}
  etcd: external
  balancer: 0
  leaders: 27
  request-every: 0
steps:
  - {at: 20s, pause: {of: cp-1, for: 2h}}
  - {at: 25s, lasts: 20s, apiserver: {of: cp-2, mode: hung}}
  - {at: 48s, agent-restart: {of: [cp-3, old-1, worker-1]}}
  - {at: 62s, pause: {of: cp-2, for: 0}}
  - {at: 64s, lasts: 2s, heavy-client: {of: worker-2, percent: 40}}
  - {at: 68s, lasts: 20s, apiserver: {of: cp-3, mode: hung}}
lasts: 95s
