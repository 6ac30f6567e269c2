# Every key, fault and mode of the format.
cluster:
  zones: [[0.3, 20], [20, 0.5]]
  nodes:
    - {control-plane: true, count: 2, zone: 0}
    - {control-plane: true, zone: 1}
    - {name: east, count: 4, zone: 1}
  etcd: stacked
  balancer: 1
  seeds: [cp-1, cp-2]
  listed: true
  leaders: 5
  pods: 2
  kubelet-watches: 3
  leader-watches: 4
  execs: 6
  quiet: 7
  downloads: 8
  request-every: 250ms
  config: |
    max-connections: 5000
steps:
  - {at: 10s, lasts: 5s, apiserver: {of: cp-1, mode: not-ready}}
  - {at: 20s, lasts: 5s, apiserver: {of: cp-1, mode: overloaded}}
  - {at: 30s, lasts: 5s, apiserver: {of: cp-1, mode: refusing}}
  - {at: 40s, lasts: 5s, apiserver: {of: cp-1, mode: hung}}
  - {at: 50s, lasts: 5s, apiserver: {of: cp-1, mode: dropping}}
  - {at: 1m, lasts: 5s, apiserver: {of: cp-1, mode: starved}}
  - {at: 10s, lasts: 5s, apiserver: {of: cp-2, mode: {slow: 200}}}
  - {at: 20s, lasts: 5s, apiserver: {of: cp-2, mode: {capacity: 90}}}
  - {at: 30s, lasts: 5s, apiserver: {of: cp-2, mode: etcd-frozen}}
  - {at: 40s, lasts: 5s, apiserver: {of: cp-2, mode: stuck}}
  - {at: 50s, lasts: 5s, apiserver: {of: cp-2, mode: unauthorized}}
  - {at: 1m, lasts: 5s, apiserver: {of: cp-2, mode: queue-full}}
  - {at: 10s, lasts: 5s, apiserver: {of: cp-3, mode: wrong-certificate}}
  - {at: 20s, lasts: 5s, apiserver: {of: cp-3, mode: not-tls}}
  - {at: 1.5m, lasts: 20s, shutdown: {of: cp-3, delay: 5s}}
  - {at: 10s, lasts: 5s, balancer: {mode: refusing}}
  - {at: 10s, lasts: 5s, power-off: {of: east-1}}
  - {at: 10s, lasts: 5s, agent-stopped: {of: east-2}}
  - {at: 10s, lasts: 5s, agent-killed: {of: east-3}}
  - {at: 10s, lasts: 5s, agent-frozen: {of: east-4}}
  - {at: 30s, agent-restart: {of: east-*}}
  - {at: 40s, lasts: 5s, partition: {of: zone-0, from: zone-1, only: api}}
  - {at: 50s, lasts: 5s, partition: {of: cp-1, only: etcd}}
  - {at: 1m, lasts: 5s, partition: {of: [east-1, east-2], only: gossip}}
  - {at: 70s, drop-flows: {of: east-1}}
  - {at: 80s, lasts: 5s, loss: {of: east-2, share: 0.3}}
  - {at: 90s, latency: {of: balancer, ms: 20}}
lasts: 2h
