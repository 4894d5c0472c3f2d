# Two DGX Sparks share a GGUF of DeepSeek-V4-Flash on llama.cpp, and a workstation with two GPUs runs the DSpark drafter
# from DeepSeek's checkpoint: docs/guides/deepseek-v4.md. Every host needs llama.cpp.
name: deepseek
backend: ssh
python: ~/dspark/.venv/bin/python
target: unsloth/DeepSeek-V4-Flash-0731-GGUF:UD-Q4_K_XL   # 155 GB
device: cuda
hosts:
  spark-a: {ssh: spark-a, address: 192.168.1.11}
  spark-b: {ssh: spark-b, address: 192.168.1.12}
  desk: {ssh: desk, address: 192.168.1.20}
groups:
  main:
    engine: llama.cpp
    ranks: [spark-a]
    lenders: [spark-b]   # holds the layers that do not fit; delete this line if the GGUF fits one machine
    slots: 4
    max_context: 65536
    speculative_config: {num_speculative_tokens: 5}   # for 7, also give the pool `draft_block_size: 7`
workers:
  pool:
    drafter: deepseek-ai/DeepSeek-V4-Flash-0731   # the release that the GGUF was made from
    hosts: [desk, desk]   # the host of each rank
    ranks_per_worker: 2
    transport: tcp        # or ucx, with `private_network: true` on an isolated RoCE or InfiniBand network
    port: 7777
    slots: 4
    max_context: 2048     # enough for requests of any length: the drafter reads the last 128 positions
deadlines: {health_s: 30, load_s: 3600}

# For DeepSeek-V4.1, name a GGUF of it as `target`, and its release as `drafter`, such as
# deepseek-ai/DeepSeek-V4.1-Flash-1017. It is larger, and may need more lenders.
