# As burst-of-handshakes.yaml, but no agent can tell the kubelet of its node from the leaders beside it.
cluster:
  zones: [[1, 10], [10, 1]]
  nodes: [{control-plane: true}, {control-plane: true, count: 2, zone: 1}, {count: 6}]
  listed: true
  cgroups: shared
  leaders: 24
  kubelet-watches: 150
  request-every: 0
steps:
  - {at: 5s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 300}}}
  - {at: 10s, apiserver: {of: cp-1, mode: hung}}
lasts: 40s
