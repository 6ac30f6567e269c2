# One apiserver is gone, one is slow for a moment, and then the third starves.
cluster:
  zones: [[2, 40], [40, 2]]
  nodes: [{control-plane: true, count: 2}, {control-plane: true, zone: 1}]
  balancer: 0
  leaders: 6
  request-every: 0
steps:
  - {at: 12s, lasts: 29s, apiserver: {of: cp-2, mode: wrong-certificate}}
  - {at: 27s, lasts: 6s, apiserver: {of: cp-1, mode: {slow: 1064}}}
  - {at: 34s, lasts: 13s, apiserver: {of: cp-3, mode: starved}}
lasts: 60s
