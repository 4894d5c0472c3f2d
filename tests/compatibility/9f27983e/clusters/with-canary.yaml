groups:
  main:
    port: 8000
no_api_key: true
private_network: true
target: model.gguf
workers:
  canary:
    drafter: retrained
  pool:
    replicas: 2
