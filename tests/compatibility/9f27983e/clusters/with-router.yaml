groups:
  apart:
    port: 8001
  main:
    replicas: 2
    top_p: 0.9
    vllm_metrics: true
router:
  groups:
  - main
  host: 127.0.0.1
  node: local
  port: 9000
target: model.gguf
