backend: ssh
groups:
  main:
    pipeline_parallel_size: 2
    progress_deadline_s: 300
    ranks:
    - a
    - b
router:
  access_log: true
  metrics_port: 9100
  move_streams: false
  nodes:
  - a
  - b
  replicas: 2
  tls_certificate: certificate.pem
  tls_key: key.pem
target: model.gguf
