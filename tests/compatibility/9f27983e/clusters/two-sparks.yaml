# Two DGX Sparks share DeepSeek-V4-Flash, and a workstation runs the drafter from its checkpoint: docs/guides/vllm.md.
# Launch it from a machine that stays on. Run `hf download` of the target on both Sparks first; the workstation fetches its 13 GB.
# Every host needs the link's secret: (umask 077; openssl rand -base64 32 > link.secret)
name: pair
backend: ssh
python: ~/dspark/.venv/bin/python
target: deepseek-ai/DeepSeek-V4-Flash-0731
device: cuda
hosts:
  # `address` is on the network that all three share. The Sparks' own cable carries the collectives (see `env`).
  spark-a: {ssh: spark-a, address: 192.168.1.11}
  spark-b: {ssh: spark-b, address: 192.168.1.12}
  desk: {ssh: desk, address: 192.168.1.20}
private_network: true            # vLLM's ranks talk in the clear, so nobody else may be on this network
secrets:
  secret_file: ~/dspark/link.secret
  api_key_file: ~/dspark/api-keys
groups:
  main:
    engine: vllm
    # A Spark's GPU shares the host's memory, of which vLLM would otherwise leave about 1 GiB.
    args: [--kv-cache-dtype, fp8, --block-size, 256, --max-model-len, 65536, --max-num-seqs, 16, --gpu-memory-utilization, 0.85]
    ranks: [spark-a, spark-b]
    speculative_config: {num_speculative_tokens: 5}   # for 7, also give the pool `draft_block_size: 7`
    env:
      NCCL_SOCKET_IFNAME: enp1s0f0np0
      NCCL_IB_HCA: rocep1s0f0,roceP2p1s0f0   # one QSFP port shows as two RDMA devices
workers:
  pool:
    hosts: [desk]
    port: 7777
    slots: 16
    max_context: 2048            # enough for requests of any length: the drafter reads the last 128 positions
    # ranks_per_worker: 2        # for two cards of 8 to 12 GB in place of one of 16 GB
deadlines: {health_s: 30}

# For DeepSeek-V4.1, put these keys in place of those above, and keep the group's `env`. The values are PLI Labs', who serve it
# on such machines. The Sparks need a requantised copy, and a vLLM 0.35 or 0.36 that loads it: see the guide.
# target: deepseek-ai/DeepSeek-V4.1-Flash-1017   # the release that the copy was made from
# groups:
#   main:
#     engine: vllm
#     target: ~/models/v41-copy
#     args: [--max-model-len, 327680, --max-num-seqs, 4, --max-num-batched-tokens, 2048, --kv-cache-memory-bytes, 6442450944,
#            --compilation-config, '{"cudagraph_mode": "FULL_DECODE_ONLY"}']
#     ranks: [spark-a, spark-b]
#     speculative_config:
#       num_speculative_tokens: 5
#       draft_sample_method: probabilistic
#       speculator_options: {target: deepseek-ai/DeepSeek-V4.1-Flash-1017, draft_temperature: 0.7, draft_deadline_ms: 50}
