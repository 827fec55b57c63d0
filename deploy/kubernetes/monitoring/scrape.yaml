# Scrapes /metrics on every node, ready or not. The alerts expect the job name `ayder`.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: ayder
  labels: {app.kubernetes.io/name: ayder}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: ayder, app.kubernetes.io/component: clients}
  endpoints: [{port: http, interval: 15s, authorization: {credentials: {name: ayder, key: scraper-token}}}]
