# One apiserver drops new connections. A few agents renew their connection for pings too late to see that, and must not take it for dead.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 97}]
  listed: true
  quiet: 500
  request-every: 20s
steps:
  - {at: 60s, lasts: 2m, apiserver: {of: cp-1, mode: queue-full}}
lasts: 185s
