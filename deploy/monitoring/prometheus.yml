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
      # With --data-parallel-size, that port is a router's. Replace the line above by one such entry for each replica:
      # - targets: ["127.0.0.1:8000"]
      #   labels: {__param_replica: "0", instance: replica-0}
  - job_name: dspark-worker
    static_configs:
      - targets: ["127.0.0.1:7778"]
