# A cluster in three zones with a control-plane node in each. An apiserver dies, a zone is cut off, and the load balancer fails.
#
#   cargo run --release -p simulations -- run --cluster docs/design/simulations/three-zones.yaml
#
# Times have a unit: 250ms, 10s, 1.5m or 2h. A * at the end of a node's name matches any rest.
cluster:
  # Round trips between the zones in ms, one row for each zone. The first zone has the number 0.
  zones:
    - [2, 8, 12]
    - [8, 2, 10]
    - [12, 10, 2]
  # Packets take up to 10% more or less time.
  jitter: 0.1
  # Control-plane nodes are named cp-1, cp-2 and so on. `count` makes several nodes: east-1, east-2, east-3.
  nodes:
    - {control-plane: true, zone: 0}
    - {control-plane: true, zone: 1}
    - {control-plane: true, zone: 2}
    - {name: east, count: 3, zone: 0}
    - {name: north, count: 3, zone: 1}
    - {name: west, count: 2, zone: 2}
  # All agents start within this time, one after another.
  stagger: 2s
  # The zone of the load balancer. Without this line there is none.
  balancer: 0
  # Connections that the clients of each worker keep open, besides that of the kubelet.
  steady: 4
  # How often a client of each node opens a new connection.
  fresh-every: 500ms
  # Settings of prismesh on all nodes, as in its configuration file. A node can have a `config` too.
  config: |
    max-connections: 5000
steps:
  # An apiserver crashes, and is started again after 10 s.
  - at: 15s
    lasts: 10s
    apiserver: {of: cp-1, mode: refusing}
  # The workers of the third zone can reach no other node, and cannot be reached.
  - at: 35s
    lasts: 10s
    partition: {from: west*, both: true}
  # The load balancer refuses connections.
  - at: 50s
    lasts: 10s
    balancer: {mode: refusing}
lasts: 75s
