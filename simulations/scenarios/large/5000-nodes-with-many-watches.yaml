# In a cluster of 5,000 nodes, an apiserver hangs, and each of its kubelets opens 90 watches again. The others have twice the capacity that they needed before.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 4997}]
  listed: true
  leaders: 100
  kubelet-watches: 90
  request-every: 0
steps:
  - {at: 5s, apiserver: {of: [cp-2, cp-3], mode: {capacity: 200}}}
  - {at: 10s, apiserver: {of: cp-1, mode: hung}}
lasts: 35s
