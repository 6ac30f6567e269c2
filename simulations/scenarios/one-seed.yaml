# The only seed is a worker, and there is no load balancer. The seed and two apiservers then fail.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  leaders: 6
  seeds: worker-1
steps:
  - {at: 15s, power-off: {of: worker-1}}
  - {at: 15s, apiserver: {of: [cp-1, cp-2], mode: refusing}}
lasts: 35s
