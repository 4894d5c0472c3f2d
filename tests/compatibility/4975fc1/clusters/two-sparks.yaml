# Two DGX Sparks share the target, and a workstation drafts. Launch it from a machine that stays on.
# Every host needs the target, the drafter and the link's secret: (umask 077; openssl rand -base64 32 > link.secret)
name: pair
backend: ssh
python: ~/dspark/.venv/bin/python
target: ~/models/Qwen3-32B
device: cuda
hosts:
  # `address` is on the network that all three share. The Sparks' own cable carries the collectives (see `env`).
  spark-a: {ssh: spark-a, address: 192.168.1.11}
  spark-b: {ssh: spark-b, address: 192.168.1.12}
  desk: {ssh: desk, address: 192.168.1.20}
secrets:
  secret_file: ~/dspark/link.secret
  api_key_file: ~/dspark/api-keys
groups:
  main:
    engine: vllm                 # or dspark, with `max_context: 8192` in place of `args`
    args: [--max-model-len, 8192]
    ranks: [spark-a, spark-b]
    speculative_config: {num_speculative_tokens: 5}
    env:
      NCCL_SOCKET_IFNAME: enp1s0f0np0
      NCCL_IB_HCA: rocep1s0f0,roceP2p1s0f0   # one QSFP port shows as two RDMA devices
workers:
  pool:
    hosts: [desk]
    port: 7777
    drafter: ~/models/qwen3-32b-drafter
    max_context: 8192
deadlines: {health_s: 30}
