# Sixteen groups of two ranks share one pool. The scheduler picks the hosts; `--backend slurm` or `ray` takes this file too.
#   kubectl -n serving create secret generic fleet --from-file=link.secret --from-file=api-keys
name: fleet
backend: kubernetes
target: /models/target
device: cuda
max_context: 8192
log_format: json
private_network: true            # NCCL cannot be encrypted, so nobody else may be on the nodes' network
secrets:
  secret_file: /etc/dspark/link.secret
  api_key_file: /etc/dspark/api-keys
groups:
  main:
    replicas: 16
    ranks: 2
    slots: 32
    pod:
      nodeSelector: {gpu-size: large}
      resources: {requests: {cpu: 8, memory: 64Gi}}
workers:
  pool:
    replicas: 16
    slots: 40                    # 512 sessions find room while one worker is being upgraded
    drafter: /models/drafter-v1
    pod:
      nodeSelector: {gpu-size: small}
kubernetes:
  namespace: serving
  image: registry.example.com/dspark:cuda
  models_claim: models
  rdma: rdma/hca
slurm: {partition: gpu, time: "24:00:00", gpus_per_node: 8}
ray: {cpus: 4}
