backend: kubernetes
drafter: /models/drafter
groups:
  main:
    replicas: 2
kubernetes:
  image: dspark:cpu
  models_claim: models
  namespace: serving
name: chat
router:
  port: 8000
target: /models/target
workers:
  pool: {}
