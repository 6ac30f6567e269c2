# The defaults of all keys but one, whose other value full.yaml has.
cluster:
  nodes: [{control-plane: true}, {}]
  etcd: external
lasts: 10s
