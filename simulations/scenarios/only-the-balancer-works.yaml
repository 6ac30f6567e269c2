# A worker loses all apiservers, as if its tunnel to them dropped all packets. The load balancer is outside the tunnel.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 2}]
  balancer: 0
  leaders: 5
  execs: 5
steps:
  - {at: 10s, lasts: 40s, partition: {of: worker-1, from: cp-*}}
lasts: 60s
