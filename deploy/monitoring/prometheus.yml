# Scrapes one verifier and one worker that has --http-port 7778. Add your hosts to the targets.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: dspark
    # On a server with API keys, /metrics needs a key:
    # authorization: {credentials_file: /etc/prometheus/dspark.key}
    static_configs:
      - targets: ["127.0.0.1:8000"]
      # With --data-parallel-size, that port has the router's series, and those of all replicas with the label `replica`.
  - job_name: dspark-worker
    # Beyond loopback, a worker needs --api-key-file, and /metrics a key of that file:
    # authorization: {credentials_file: /etc/prometheus/dspark.key}
    static_configs:
      - targets: ["127.0.0.1:7778"]
