# An apiserver passes /readyz for 1.5 s in every 6 s.
cluster:
  nodes: [{control-plane: true, count: 3}, {count: 3}]
  balancer: 0
  leaders: 12
steps:
  - {at: 10s, lasts: 4500ms, apiserver: {of: cp-1, mode: not-ready}}
  - {at: 16s, lasts: 4500ms, apiserver: {of: cp-1, mode: not-ready}}
  - {at: 22s, lasts: 4500ms, apiserver: {of: cp-1, mode: not-ready}}
  - {at: 28s, lasts: 4500ms, apiserver: {of: cp-1, mode: not-ready}}
lasts: 40s
