# Alert rules for Prometheus. They expect that the scrape job is named `prismesh`.
groups:
  - name: prismesh
    rules:
      - alert: PrismeshAgentDown
        expr: up{job="prismesh"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The agent cannot be scraped
          description: "If the node is up, run `systemctl status prismesh` there. Either the admin port is missing, or its kubelet may have no API."
      - alert: PrismeshNotProtected
        expr: prismesh_verdict{level="protected"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node is degraded or unprotected
          description: "`prismesh status` there gives the reason and the remedy."
      - alert: PrismeshClientsFailing
        expr: increase(prismesh_client_rejections_total{reason=~"queue_full|queue_timeout"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Clients got errors because no apiserver answered
          description: "Run `prismesh status` there."
      - alert: PrismeshForgedGossip
        expr: increase(prismesh_gossip_dropped_total{reason="forged"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: A node with a keyring sends forged gossip
          description: "If no node has a wrong `cluster`, rotate the keys."
      - alert: PrismeshCertificateExpiring
        expr: min by (endpoint) (prismesh_upstream_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        labels: {severity: critical}
        annotations:
          summary: The certificate of an apiserver expires within 7 days
          description: "Renew it."
      - alert: PrismeshEndpointNotReady
        expr: min by (endpoint) (prismesh_upstream_state{state="ready"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An endpoint is not ready for at least one node
          description: "Check the apiserver and the network. If its node is gone for good, the alert ends within about an hour."
      - alert: PrismeshSlowApiserver
        expr: increase(prismesh_client_hello_replays_total[5m]) > 10
        labels: {severity: warning}
        annotations:
          summary: Clients were moved away from a slow apiserver
          description: "Check the load of the apiservers."
      - alert: PrismeshTooManyConnections
        expr: increase(prismesh_client_rejections_total{reason=~"max_connections|evicted"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The connection limit was reached
          description: "Find the client with `ss -tnp`, or raise `max-connections`."
      - alert: PrismeshNameUnresolved
        expr: prismesh_names_unresolved > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A configured name cannot be resolved
          description: "`prismesh status` names it. Its last known addresses stay in use."
      - alert: PrismeshFullKeyringOnWorker
        expr: prismesh_gossip_workers_with_full_keyring > 0
        labels: {severity: warning}
        annotations:
          summary: A worker has the full keyring
          description: "Install the reader keyring on the workers that `prismesh peers` on a control-plane node marks `full`."
      - alert: PrismeshPanicked
        expr: increase(prismesh_panics_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The agent has a bug
          description: "Please report it with the file that `prismesh bundle` writes."
      - alert: PrismeshConnectionsReset
        expr: increase(prismesh_upstream_resets_total{reason!="moved"}[5m]) > 0
        labels: {severity: info}
        annotations:
          summary: Connections to a failing apiserver were reset
          description: "The label `reason` says why."
      - alert: PrismeshAdminRejections
        expr: increase(prismesh_admin_rejections_total[5m]) > 0
        labels: {severity: info}
        annotations:
          summary: The admin port rejects requests
          description: "The label `reason` says why."
      - alert: PrismeshLogLinesLost
        expr: increase(prismesh_log_lines_dropped_total[5m]) > 0
        labels: {severity: info}
        annotations:
          summary: Log lines are lost
          description: "Check the reader of standard error."
