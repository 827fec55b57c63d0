# The nodes of compose.yaml. /metrics needs no token; /metrics_ha only repeats the consensus part under the predecessor's names.
global:
  scrape_interval: 5s
  scrape_timeout: 4s

rule_files: [alerts.yml]

# Alerts are evaluated for each value of the `cluster` label: give the nodes of a second cluster another one.
scrape_configs:
  - job_name: ayder
    metrics_path: /metrics
    static_configs:
      - targets: [node-1:1109]
        labels: {cluster: ayder, instance: node-1}
      - targets: [node-2:1109]
        labels: {cluster: ayder, instance: node-2}
      - targets: [node-3:1109]
        labels: {cluster: ayder, instance: node-3}
