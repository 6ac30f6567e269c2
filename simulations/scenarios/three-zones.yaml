# A cluster in three zones, with all keys of the format. Copy this file to model your own cluster:
#
#   cargo run -p simulations -- run --cluster simulations/scenarios/three-zones.yaml
#
# Times have a unit: 250ms, 10s, 1.5m or 2h. A * at the end of a name matches any rest, and zone-0 stands for that zone's machines.
cluster:
  # Round trips between the zones in ms, one row for each zone. The first zone has the number 0.
  zones:
    - [0.3, 20, 40]
    - [20, 0.3, 30]
    - [40, 30, 0.3]
  # These nodes are named cp-1, cp-2, cp-3, east-1, east-2 and so on. Each has a kubelet.
  nodes:
    - {control-plane: true, zone: 0}
    - {control-plane: true, zone: 1}
    - {control-plane: true, zone: 2}
    - {name: east, count: 2, zone: 0}
    - {name: north, count: 2, zone: 1}
    - {name: west, count: 2, zone: 2}
  # `stacked`: each control-plane node has a member of etcd. `external`: etcd is elsewhere, and always reachable.
  etcd: stacked
  # The zone of the load balancer. Without this line there is none.
  balancer: 0
  # The seed peers of all nodes.
  seeds: cp-*
  # Whether the agents also have the list of the Service `kubernetes`, as after `prismesh enable`.
  listed: true
  # Controllers that hold a lease: on the nodes, and in pods.
  leaders: 9
  pods: 3
  # The watches on the connection of each kubelet and of each leader, 1 to 1000. A busy kubelet has 100, and kube-controller-manager 55.
  kubelet-watches: 1
  leader-watches: 1
  # How agents tell clients apart: each has its `own` cgroup, all have one `shared` cgroup, or the kernel leaves it `unknown`, so that no dial is spared.
  cgroups: own
  # Streams of `kubectl exec`, watches without events, and clients that read large answers slowly.
  execs: 2
  quiet: 0
  downloads: 1
  # How often a client of each node opens a new connection.
  request-every: 1s
  # More settings for all agents, as in prismesh's configuration file.
  config: |
    max-connections: 5000
# docs/design/SIMULATIONS.md lists all faults. A step without `lasts` lasts until the end.
steps:
  - {at: 15s, lasts: 20s, apiserver: {of: cp-1, mode: hung}}
  # The etcd member of this zone is in a minority, so the zone's leaders lose their leases in any case.
  - {at: 45s, lasts: 20s, partition: {of: zone-2}}
  - {at: 85s, lasts: 20s, balancer: {mode: refusing}}
lasts: 2m
