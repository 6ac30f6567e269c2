# A node announces a server of another cluster. Later, a server without TLS takes over an apiserver's address.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 0s, apiserver: {of: cp-1, mode: wrong-certificate}}
  - {at: 20s, apiserver: {of: cp-2, mode: not-tls}}
lasts: 40s
