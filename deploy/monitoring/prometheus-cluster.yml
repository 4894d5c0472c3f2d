# Scrapes a cluster whose router has `metrics_port: 8404`. Replace 127.0.0.1 by that router's host.
# The router lists all roles, and the list follows `dspark apply`. prometheus.yml is for servers without a launcher.
# Beyond loopback, everything needs the cluster's API key: put it into a file, and uncomment the four `authorization`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: dspark
    # authorization: &key {credentials_file: /etc/prometheus/dspark.key}
    http_sd_configs: &roles
      - url: http://127.0.0.1:8404/metrics/targets
        refresh_interval: 15s
        # authorization: *key
    relabel_configs:
      - {action: keep, source_labels: [role], regex: verifier}
  - job_name: dspark-worker
    # authorization: *key
    http_sd_configs: *roles
    relabel_configs:
      - {action: keep, source_labels: [role], regex: worker}
  - job_name: dspark-router
    # authorization: *key
    http_sd_configs: *roles
    relabel_configs:
      - {action: keep, source_labels: [role], regex: router}
