# For `promtool test rules`.
rule_files: [../../docs/deploy/chart/files/rules.yaml]
tests:
  - name: each alert fires when its problem lasts
    interval: 1m
    input_series:
      - {series: 'up{job="prismesh"}', values: 0+0x30}
      - {series: 'prismesh_verdict{level="protected"}', values: 0+0x30}
      - {series: 'prismesh_client_rejections_total{reason="queue_timeout"}', values: 0+5x30}
      - {series: 'prismesh_client_rejections_total{reason="max_connections"}', values: 0+5x30}
      - {series: 'prismesh_gossip_dropped_total{reason="forged"}', values: 0+5x30}
      - {series: 'prismesh_gossip_isolated', values: 1+0x30}
      - {series: 'prismesh_upstream_state{state="ready"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="worker",endpoint="vip"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="holder",endpoint="vip"}', values: 1+0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="PrismeshAgentDown"}', value: 1}
          - {labels: '{alertname="PrismeshNotProtected"}', value: 1}
          - {labels: '{alertname="PrismeshNoApiserver"}', value: 1}
          - {labels: '{alertname="PrismeshConnectionLimit"}', value: 1}
          - {labels: '{alertname="PrismeshForgedGossip"}', value: 1}
          - {labels: '{alertname="PrismeshGossipIsolated"}', value: 1}
          - {labels: '{alertname="PrismeshLoadBalancerDown"}', value: 1}
          - {labels: '{alertname="PrismeshApiserverNotReady"}', value: 1}

  - name: no alert fires for a healthy agent, old errors, a short gap or a normal stop
    interval: 1m
    input_series:
      - {series: 'up{job="prismesh"}', values: 1+0x30}
      - {series: 'prismesh_verdict{level="protected"}', values: 1+0x30}
      - {series: 'prismesh_client_rejections_total{reason="queue_timeout"}', values: 7+0x30}
      - {series: 'prismesh_gossip_dropped_total{reason="forged"}', values: 7+0x30}
      - {series: 'prismesh_upstream_state{state="ready"}', values: 1+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="worker",endpoint="IPv4"}', values: 1+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="worker",endpoint="IPv6"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="refused",endpoint="hardened"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="unverified",source="load_balancer",instance="refused",endpoint="hardened"}', values: 1+0x30}
      - {series: 'prismesh_upstream_state{state="ready",instance="refused",endpoint="cp-1"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="unverified",instance="refused",endpoint="cp-1"}', values: 1+0x30}
      - {series: 'prismesh_gossip_isolated', values: 0 1 1 0+0x30}
      - {series: 'prismesh_verdict{level="protected",instance="short gap"}', values: 1 1 0 1+0x30}
      - {series: 'prismesh_client_rejections_total{reason="shutdown"}', values: 0+5x30}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []

  - name: of two clusters with the same addresses, the alerts name the failing one
    interval: 1m
    input_series:
      - {series: 'prismesh_upstream_state{cluster="small",state="ready",source="load_balancer",instance="a-1",endpoint="vip"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{cluster="large",state="ready",source="load_balancer",instance="b-1",endpoint="vip"}', values: 1+0x30}
      - {series: 'prismesh_upstream_state{cluster="large",state="ready",source="load_balancer",instance="b-2",endpoint="vip"}', values: 1+0x30}
      - {series: 'prismesh_upstream_state{cluster="small",state="ready",source="service",instance="a-1",endpoint="cp-1"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{cluster="large",state="ready",source="service",instance="b-1",endpoint="cp-1"}', values: 1+0x30}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{cluster="small"}', value: 2}

  - name: a local proxy counts on each node, with any of its addresses
    interval: 1m
    input_series:
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="a",endpoint="127.0.0.1:6443"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="b",endpoint="127.0.0.1:6443"}', values: 1+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="b",endpoint="[::1]:6443"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="c",endpoint="127.0.0.1:6443"}', values: 1+0x30}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="PrismeshLocalProxyDown",instance="a"}', value: 1}

  - name: without the label cluster, load balancers are told apart by their addresses
    interval: 1m
    input_series:
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="a-1",endpoint="small-vip"}', values: 0+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="b-1",endpoint="large-vip"}', values: 1+0x30}
      - {series: 'prismesh_upstream_state{state="ready",source="load_balancer",instance="b-2",endpoint="large-vip"}', values: 1+0x30}
    promql_expr_test:
      - expr: count by (endpoint) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{endpoint="small-vip"}', value: 1}

  - name: faults that come and go every four minutes fire within half an hour
    interval: 1m
    input_series:
      - {series: 'prismesh_upstream_state{state="ready",source="service",instance="a",endpoint="cp-1"}', values: 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0}
      - {series: 'prismesh_upstream_resets_total{reason="dead",instance="a",endpoint="cp-1"}', values: 0 0 0 0 1 1 1 1 2 2 2 2 3 3 3 3 4 4 4 4 5 5 5 5 6 6 6 6 7 7 7 7 8 8 8 8 9 9 9 9 10 10 10 10 11 11 11 11 12 12 12 12 13 13 13 13 14 14 14 14}
      - {series: 'process_start_time_seconds{job="prismesh"}', values: 0 0 0 0 1 1 1 1 2 2 2 2 3 3 3 3 4 4 4 4 5 5 5 5 6 6 6 6 7 7 7 7 8 8 8 8 9 9 9 9 10 10 10 10 11 11 11 11 12 12 12 12 13 13 13 13 14 14 14 14}
      - {series: 'prismesh_upstream_clients_stay{endpoint="cp-1"}', values: 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0 1 1 0 0}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PrismeshEndpointFlaps"}', value: 1}
          - {labels: '{alertname="PrismeshRepeatedEvictions"}', value: 1}
          - {labels: '{alertname="PrismeshAgentRestarts"}', value: 1}
          - {labels: '{alertname="PrismeshClientsStay"}', value: 1}

  - name: a lack of headroom fires after ten minutes, and held resets after a day
    interval: 1m
    input_series:
      - {series: 'prismesh_failover_headroom_cores{job="short"}', values: -1x1500}
      - {series: 'prismesh_failover_headroom_cores{job="ample"}', values: 1x1435 -1x5 1x60}
      - {series: 'prismesh_evictions_held{instance="forgotten",cause="setting"}', values: 1x1500}
      - {series: 'prismesh_evictions_held{instance="paused",cause="pause"}', values: 0x60 1x1440}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1441m
        exp_samples:
          - {labels: '{alertname="PrismeshFailoverHeadroom"}', value: 1}
          - {labels: '{alertname="PrismeshResetsHeld"}', value: 1}

  - name: an upgrade with a rolling reboot, and a pause, stay silent
    interval: 1m
    input_series:
      - {series: 'prismesh_upstream_state{state="ready",source="service",instance="a",endpoint="cp-1"}', values: 1x4 0 1 1 0 0 0 0 1x60}
      - {series: 'prismesh_upstream_state{state="ready",source="service",instance="a",endpoint="cp-2"}', values: 1x14 0 1 1 0 0 0 0 1x60}
      - {series: 'prismesh_upstream_resets_total{reason="without_etcd",instance="a",endpoint="cp-1"}', values: 0x4 2 2 2 4 5 5x60}
      - {series: 'prismesh_upstream_resets_total{reason="dead",instance="a",endpoint="cp-2"}', values: 0x14 2 2 2 4 5 5x60}
      - {series: 'prismesh_upstream_resets_total{reason="rebalanced",instance="a",endpoint="cp-3"}', values: 0+1x60}
      - {series: 'prismesh_upstream_clients_stay{endpoint="cp-1"}', values: 0x11 1 0x60}
      - {series: 'process_start_time_seconds{job="prismesh"}', values: 0x4 1 1 1 2x60}
      - {series: 'prismesh_evictions_held{cause="pause"}', values: 1x60}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []
