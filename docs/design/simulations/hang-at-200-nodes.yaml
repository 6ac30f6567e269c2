# One of three apiservers hangs in a cluster of 200 nodes: it accepts connections and does not answer. All connections to it must be
# gone after 10 s (invariant 5), although each node probes it only every 10 s. The run takes two to three minutes.
#
#   cargo run --release -p simulations -- run --cluster docs/design/simulations/hang-at-200-nodes.yaml
cluster:
  zones: [[2]]
  jitter: 0.1
  nodes:
    - {control-plane: true, zone: 0}
    - {control-plane: true, zone: 0}
    - {control-plane: true, zone: 0}
    - {name: worker, count: 197, zone: 0}
  stagger: 5s
  steady: 1
  fresh-every: 10s
steps:
  - at: 40s
    lasts: 25s
    apiserver: {of: cp-1, mode: hung}
lasts: 70s
