# For `promtool test rules`: every alert fires for the instance "ill", and none for "well".
rule_files: [../../../deploy/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="dspark",instance="well"}', values: 1x60}
      - {series: 'up{job="dspark",instance="ill"}', values: 0x60}
      - {series: 'dspark:worker_ready{job="dspark-worker",instance="well"}', values: 1x60}
      - {series: 'dspark:worker_ready{job="dspark-worker",instance="ill"}', values: 0x60}
      - {series: 'dspark:request_success_total{finished_reason="error",job="dspark",instance="well"}', values: 0+1x60}
      - {series: 'dspark:request_success_total{finished_reason="error",job="dspark",instance="ill"}', values: 0+50x60}
      - {series: 'dspark:request_success_total{finished_reason="stop",job="dspark",instance="well"}', values: 0+999x60}
      - {series: 'dspark:request_success_total{finished_reason="stop",job="dspark",instance="ill"}', values: 0+999x60}
      - {series: 'dspark:num_requests_waiting{job="dspark",instance="well"}', values: 0x25 3x30}
      - {series: 'dspark:num_requests_waiting{job="dspark",instance="ill"}', values: 3x60}
      - {series: 'dspark:alarm{name="pool_degraded",job="dspark",instance="well"}', values: 0x60}
      - {series: 'dspark:alarm{name="pool_degraded",job="dspark",instance="ill"}', values: 1x60}
      - {series: 'dspark:alarm{name="drafts_resting",job="dspark",instance="well"}', values: 0x60}
      - {series: 'dspark:alarm{name="drafts_resting",job="dspark",instance="ill"}', values: 1x60}
      - {series: 'dspark:pool_workers{state="quarantined",job="dspark",instance="well"}', values: 0x60}
      - {series: 'dspark:pool_workers{state="quarantined",job="dspark",instance="ill"}', values: 1x60}
      - {series: 'dspark:residual_identity_failures_total{job="dspark",instance="well"}', values: 0x60}
      - {series: 'dspark:residual_identity_failures_total{job="dspark",instance="ill"}', values: 0x25 1x30}
      - {series: 'dspark:proposal_discards_total{reason="late",job="dspark",instance="well"}', values: 0+1x60}
      - {series: 'dspark:proposal_discards_total{reason="late",job="dspark",instance="ill"}', values: 0+9x60}
      - {series: 'dspark:spec_decode_num_drafts_total{job="dspark",instance="well"}', values: 0+99x60}
      - {series: 'dspark:spec_decode_num_drafts_total{job="dspark",instance="ill"}', values: 0+99x60}
      - {series: 'dspark:worker_slots_used{verifier="a",job="dspark-worker",instance="well"}', values: 3x60}
      - {series: 'dspark:worker_slots_used{verifier="a",job="dspark-worker",instance="ill"}', values: 8x60}
      - {series: 'dspark:worker_slots{job="dspark-worker",instance="well"}', values: 8x60}
      - {series: 'dspark:worker_slots{job="dspark-worker",instance="ill"}', values: 8x60}
      - {series: 'dspark:worker_refusals_total{cause="tls",job="dspark-worker",instance="well"}', values: 4x60}
      - {series: 'dspark:worker_refusals_total{cause="tls",job="dspark-worker",instance="ill"}', values: 0+9x60}
      - {series: 'up{job="dspark-router",instance="well"}', values: 1x60}
      - {series: 'up{job="dspark-router",instance="ill"}', values: 0x60}
      - {series: 'dspark:router_replicas_ready{job="dspark-router",instance="well"}', values: 2x60}
      - {series: 'dspark:router_replicas_ready{job="dspark-router",instance="ill"}', values: 0x60}
      - {series: 'dspark:router_responses_total{code="5xx",job="dspark-router",instance="well"}', values: 0+1x60}
      - {series: 'dspark:router_responses_total{code="5xx",job="dspark-router",instance="ill"}', values: 0+50x60}
      - {series: 'dspark:router_responses_total{code="2xx",job="dspark-router",instance="well"}', values: 0+999x60}
      - {series: 'dspark:router_responses_total{code="2xx",job="dspark-router",instance="ill"}', values: 0+999x60}
      - {series: 'dspark:router_requests_waiting{job="dspark-router",instance="well"}', values: 0x25 3x30}
      - {series: 'dspark:router_requests_waiting{job="dspark-router",instance="ill"}', values: 3x60}
      - {series: 'dspark:router_streams_lost_total{reason="no_replica",job="dspark-router",instance="well"}', values: 0x60}
      - {series: 'dspark:router_streams_lost_total{reason="no_replica",job="dspark-router",instance="ill"}', values: 0x25 1x30}
    promql_expr_test:
      - expr: count by (instance) (count by (instance, alertname) (ALERTS{alertstate="firing"}))
        eval_time: 30m
        exp_samples: [{labels: '{instance="ill"}', value: 16}]
