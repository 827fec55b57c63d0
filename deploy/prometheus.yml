# Scrapes the nodes of compose.yaml. /metrics_ha only repeats Raft metrics under legacy names.
global:
  scrape_interval: 5s
  scrape_timeout: 4s

rule_files: [alerts.yml]

# Alerts are evaluated per `cluster` label, so give each cluster its own.
scrape_configs:
  - job_name: ayder
    metrics_path: /metrics
    authorization: {credentials_file: /run/ayder/token} # a token with the scope metrics
    static_configs:
      - targets: [node-1:1109]
        labels: {cluster: ayder, instance: node-1}
      - targets: [node-2:1109]
        labels: {cluster: ayder, instance: node-2}
      - targets: [node-3:1109]
        labels: {cluster: ayder, instance: node-3}
