deadlines:
  health_s: 120
  step_s: 120
drafter: run/checkpoint
groups:
  main:
    draft_deadline_ms: 60000
    fixed_depth: true
    port: 0
max_context: 128
restart:
  attempts: 2
  within_s: 60
router:
  metrics_port: 8404
  port: 8000
target: target
threads: 1
workers:
  pool:
    http_port: 18473
