# Routes clients to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: ayder
  labels: {app.kubernetes.io/name: ayder, app.kubernetes.io/component: clients}
spec:
  selector: {app.kubernetes.io/name: ayder}
  ports: [{name: http, port: 1109, targetPort: http}]
---
# Gives each pod a DNS name even before it is ready, because readiness requires its peers.
apiVersion: v1
kind: Service
metadata:
  name: ayder-peers
  labels: {app.kubernetes.io/name: ayder}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: ayder}
  ports: [{name: peers, port: 1108, targetPort: peers}, {name: http, port: 1109, targetPort: http}]
