# Alert rules for Prometheus. They expect that the scrape job's name begins with `prismesh`.
# If one Prometheus watches several clusters, give their targets a label `cluster`, or a job each.
groups:
  - name: prismesh
    rules:
      - alert: PrismeshAgentDown
        expr: up{job=~"prismesh.*"} == 0
        for: 2m
        # The redirect fails open, so the node's clients still have the load balancer.
        labels: {severity: warning}
        annotations:
          summary: The agent cannot be scraped
          description: "Check the machine, and then run `prismesh status` there."
      - alert: PrismeshNotProtected
        expr: prismesh_verdict{level="protected"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node is degraded or unprotected
          description: "`prismesh status` there gives the reason and the remedy."
      - alert: PrismeshNoApiserver
        expr: increase(prismesh_client_rejections_total{reason=~"queue_full|queue_timeout"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: No apiserver answered the node's clients
          description: "Check the apiservers and the network. `prismesh status` there shows how each apiserver fails."
      - alert: PrismeshConnectionLimit
        expr: increase(prismesh_client_rejections_total{reason="max_connections"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: The agent reached its limit of connections, and rejected clients
          description: "Find the program with `ss -tnp` there, or raise `max-connections`."
      - alert: PrismeshForgedGossip
        expr: increase(prismesh_gossip_dropped_total{reason="forged"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Gossip with the cluster's key has a wrong signature
          description: "If no node has a wrong `cluster`, rotate the keys."
      - alert: PrismeshGossipIsolated
        expr: prismesh_gossip_isolated == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node hears no gossip, so it notices lost etcd too late to save leases
          description: "`prismesh status` there says what the node observes. Check that UDP port 7447 is open."
      # The redirect hides this fault from all other monitors on the nodes.
      - alert: PrismeshLoadBalancerDown
        # A node counts as served if any address of its load balancer works. `unverified` answers /readyz with 401 or 403.
        expr: >-
          avg by (cluster, job, endpoint) (
            0 * prismesh_upstream_state{source="load_balancer",state="ready"}
            + on (cluster, job, instance) group_left
            max by (cluster, job, instance) (prismesh_upstream_state{source="load_balancer",state=~"ready|unverified"})
          ) <= 0.5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: At least half of the nodes get no ready answer through the load balancer or their local proxy
          description: "Clients without prismesh depend on it, and so does a node whose agent fails. `prismesh status` shows how it fails."
      # A local proxy fails on one node at a time.
      - alert: PrismeshLocalProxyDown
        expr: >-
          max by (cluster, job, instance) (
            prismesh_upstream_state{source="load_balancer",endpoint=~`(127\.0\.0\.1|\[::1\]):.*`,state=~"ready|unverified"}
          ) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node gets no ready answer through its local proxy
          description: "The node loses the API if its agent stops. `prismesh status` there shows how the proxy fails."
      - alert: PrismeshApiserverNotReady
        expr: >-
          min by (cluster, job, endpoint) (
            max by (cluster, job, instance, endpoint) (prismesh_upstream_state{source!="load_balancer",state=~"ready|unverified"})
          ) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An apiserver is not ready for at least one node
          description: "Run `prismesh status --cluster`. If the apiserver's node was deleted, the alert ends within about an hour."
      # The following rules count within an hour. A rolling reboot stops each apiserver and each agent once, and stays below them.
      - alert: PrismeshEndpointFlaps
        expr: >-
          changes((
            avg by (cluster, job, endpoint) (
              max by (cluster, job, instance, endpoint) (prismesh_upstream_state{state=~"ready|unverified"})
            ) > bool 0.5
          )[1h:1m]) >= 8
        labels: {severity: warning}
        annotations:
          summary: An apiserver or the load balancer has failed four times within an hour
          description: "Run `prismesh events` on a control-plane node."
      - alert: PrismeshRepeatedEvictions
        expr: >-
          count_over_time((
            sum by (cluster, job, endpoint) (increase(prismesh_upstream_resets_total{reason=~"dead|without_etcd|degraded|cut_off"}[5m])) > 0
          )[1h:5m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: Nodes evict the clients of one endpoint again and again
          description: "`prismesh events` on a control-plane node names the nodes and the reason. `prismesh pause` stops the resets."
      - alert: PrismeshAgentRestarts
        expr: changes(process_start_time_seconds{job=~"prismesh.*"}[1h]) >= 4
        labels: {severity: warning}
        annotations:
          summary: The agent has restarted four times within an hour
          description: "Read `journalctl -u prismesh` there, or the pod's previous log."
      - alert: PrismeshClientsStay
        expr: max by (cluster, job, endpoint) (avg_over_time(prismesh_upstream_clients_stay[10m])) >= 0.3
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: An apiserver is slow, and its clients have nowhere better to go
          description: "Add CPU, or find the heavy client. The agents' log says why the clients stay."
      - alert: PrismeshFailoverHeadroom
        expr: max by (cluster, job) (prismesh_failover_headroom_cores) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: If one apiserver fails, the others have too little CPU for its clients
          description: "Add CPU. `prismesh status --cluster` names the apiserver and the missing cores."
      - alert: PrismeshResetsHeld
        expr: max by (cluster, job, instance) (prismesh_evictions_held) == 1
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: The node has held back resets for a day, so its controllers lose their leases if an apiserver hangs
          description: "Remove `evict: false` there, or run `prismesh resume` on a control-plane node."
