groups:
  main:
    lenders: 2
    master_port: 4000
    prefix_cache_dir: prefixes
    reasoning_budget: 256
lend_cache_gib: 9
secrets:
  secret_file: link.secret
target: model.gguf
workers:
  pool:
    draft_reach: 1024
    kv_cache_tokens: 4096
    remember_answers: true
