# One URL in front of a group that Kubernetes scales by its queue length, with kubernetes/autoscaler.yaml.
#   kubectl -n serving create secret generic chat --from-file=link.secret --from-file=api-keys
name: chat
backend: kubernetes
target: /models/target
device: cuda
secrets:
  secret_file: /etc/dspark/link.secret
  api_key_file: /etc/dspark/api-keys
router: {port: 8000}
groups:
  main:
    replicas: 2                  # only until the autoscaler exists
    slots: 16
    public_metrics: true         # Prometheus needs no API key
workers:
  pool:
    replicas: 4
    slots: 32                    # enough for the autoscaler's 8 replicas
    drafter: /models/drafter
deadlines: {stop_s: 300}         # for the streams of a replica that is scaled away
kubernetes:
  namespace: serving
  image: registry.example.com/dspark:cuda
  models_claim: models
