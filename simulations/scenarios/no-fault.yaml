# Nothing fails. Slow readers get all their bytes, also if the apiserver has reset the connection.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
  execs: 3
  downloads: 3
lasts: 65s
