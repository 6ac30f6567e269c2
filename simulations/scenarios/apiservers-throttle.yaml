# One apiserver answers /readyz with 429, and later all do. They still serve.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  execs: 3
steps:
  - {at: 10s, lasts: 15s, apiserver: {of: cp-1, mode: overloaded}}
  - {at: 30s, lasts: 15s, apiserver: {of: cp-*, mode: overloaded}}
lasts: 50s
