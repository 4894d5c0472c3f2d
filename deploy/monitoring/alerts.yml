# Prometheus alert rules. The job names are those of prometheus.yml and prometheus-cluster.yml.
groups:
  - name: dspark
    rules:
      - alert: DsparkVerifierDown
        expr: up{job="dspark"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. See its log."
      - alert: DsparkWorkerDown
        expr: up{job="dspark-worker"} == 0 or dspark:worker_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down, stuck or still loading. Run dspark check."
      - alert: DsparkRequestsFail
        expr: >-
          sum by (job, instance) (rate(dspark:request_success_total{finished_reason="error"}[5m]))
          > 0.01 * sum by (job, instance) (rate(dspark:request_success_total[5m]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails over 1 % of its requests. See its log."
      - alert: DsparkRequestsQueue
        expr: dspark:num_requests_waiting > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had a queue for 10 minutes. Raise --slots, or add a verifier."
      - alert: DsparkAlarm
        expr: dspark:alarm{name!="drafts_resting"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has raised {{ $labels.name }}. Its log and /version say why."
      - alert: DsparkDraftsRest
        expr: dspark:alarm{name="drafts_resting"} == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} decodes mostly without drafts. dspark status says why."
      - alert: DsparkWorkerQuarantined
        expr: dspark:pool_workers{state="quarantined"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a worker that sent invalid drafts. Its log names it."
      - alert: DsparkSamplerFault
        expr: increase(dspark:residual_identity_failures_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} failed an exactness check and ended that request. Report it as a bug."
      - alert: DsparkDraftsLate
        expr: >-
          sum by (job, instance) (rate(dspark:proposal_discards_total{reason=~"late|step_deadline"}[5m]))
          > 0.05 * sum by (job, instance) (rate(dspark:spec_decode_num_drafts_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets over 5 % of its drafts too late. Add a worker, or raise --draft-deadline-ms."
      - alert: DsparkWorkerFull
        expr: sum without (verifier) (dspark:worker_slots_used) >= dspark:worker_slots
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no free slot. Raise its --slots, or add a worker."
      - alert: DsparkWorkerRefuses
        expr: rate(dspark:worker_refusals_total{cause!="draining"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing a verifier ({{ $labels.cause }}). Its log has host and remedy."
  - name: dspark-router
    rules:
      - alert: DsparkRouterDown
        expr: up{job="dspark-router"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The router at {{ $labels.instance }} does not answer. See dspark logs router."
      - alert: DsparkNoReplica
        expr: dspark:router_replicas_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The router at {{ $labels.instance }} has no replica that is ready. Run dspark status."
      - alert: DsparkRouterErrors
        expr: >-
          sum by (job, instance) (rate(dspark:router_responses_total{code="5xx"}[5m]))
          > 0.01 * sum by (job, instance) (rate(dspark:router_responses_total[5m]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The router at {{ $labels.instance }} answers over 1 % of its requests with a 5xx status. Run dspark status."
      - alert: DsparkRouterQueue
        expr: dspark:router_requests_waiting > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The router at {{ $labels.instance }} has had a queue for 10 minutes. Add replicas or slots."
      - alert: DsparkStreamsLost
        expr: increase(dspark:router_streams_lost_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A stream behind {{ $labels.instance }} was lost with its replica ({{ $labels.reason }}). See dspark logs router."
