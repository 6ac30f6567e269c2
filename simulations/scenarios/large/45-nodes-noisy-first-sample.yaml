# 45 nodes boot. Their first round trip to cp-3 is 20 ms too long. All three apiservers should get a third of the watches.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 45}]
  balancer: 0
  listed: true
  request-every: 0
steps:
  - {at: 0s, lasts: 30s, power-off: {of: worker-*}}
  - {at: 30s, lasts: 30ms, latency: {of: cp-3, ms: 10}}
lasts: 40s
