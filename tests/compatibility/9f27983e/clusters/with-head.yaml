drafter: mtp
groups:
  main:
    cache_type_k: q8_0
    cpu_moe: true
    engine: llama.cpp
    n_gpu_layers: all
    port: 8000
  second:
    engine: packed
    port: 8001
    prefix_cache_gib: 2
target: model.gguf
workers:
  pool:
    draft_shortlist: 1024
