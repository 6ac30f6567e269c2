# A cluster in three zones, with all keys of the format. Copy this file to model your own cluster:
#
#   cargo run -p simulations -- run --cluster simulations/scenarios/three-zones.yaml
#
# Times have a unit: 250ms, 10s, 1.5m or 2h. A * at the end of a node's name matches any rest.
cluster:
  # Round trips between the zones in ms, one row for each zone. The first zone has the number 0.
  zones:
    - [2, 20, 40]
    - [20, 2, 30]
    - [40, 30, 2]
  # These nodes are named cp-1, cp-2, cp-3, east-1, east-2 and so on. Each has a kubelet.
  nodes:
    - {control-plane: true, zone: 0}
    - {control-plane: true, zone: 1}
    - {control-plane: true, zone: 2}
    - {name: east, count: 2, zone: 0}
    - {name: north, count: 2, zone: 1}
    - {name: west, count: 2, zone: 2}
  # The zone of the load balancer. Without this line there is none.
  balancer: 0
  # The seed peers of all nodes.
  seeds: cp-*
  # Whether the agents also have the list of the Service `kubernetes`, as after `prismesh enable`.
  listed: true
  # Controllers that hold a lease: on the nodes, and in pods.
  leaders: 9
  pods: 3
  # Streams of `kubectl exec`, and clients that read large answers slowly.
  execs: 2
  downloads: 1
  # How often a client of each node opens a new connection.
  request-every: 1s
  # More settings for all agents, as in prismesh's configuration file.
  config: |
    max-connections: 5000
# The other files in this folder show more faults. A step without `lasts` lasts until the end.
steps:
  - {at: 35s, lasts: 15s, apiserver: {of: cp-1, mode: hung}}
  # These workers can reach no apiserver meanwhile, so their leaders lose their leases in any case.
  - {at: 55s, lasts: 12s, partition: {of: west-*}}
  - {at: 70s, lasts: 15s, balancer: {mode: refusing}}
lasts: 90s
