apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ayder
  labels: {app.kubernetes.io/name: ayder}
spec:
  serviceName: ayder-peers
  replicas: 1
  # Bootstrap needs all nodes up at once. A rollout still restarts one pod at a time, but it does not wait for a pod that is
  # already down, and the disruption budget does not apply to it. Run `kubectl rollout status` before you start one.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: ayder}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ayder}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001 # owns the disk and the files of the Secret
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Covers preStop, leadership transfer and http.drain_timeout_ms, with a margin.
      terminationGracePeriodSeconds: 60
      containers:
        - name: ayder
          image: ayder:local
          ports: [{name: peers, containerPort: 1108}, {name: http, containerPort: 1109}]
          env:
            - name: AYDER_RAFT__NODE_ID # ayder-0, ayder-1 …: the name in the node's certificate
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: AYDER_CONFIG, value: /run/ayder/tokens.toml}
            - {name: AYDER_STORAGE__DATA_DIR, value: /data/ayder} # a subdirectory, to avoid lost+found
            - {name: AYDER_HTTP__HOST, value: "*"} # IPv4 and IPv6, whichever the pod has
            - {name: AYDER_HTTP__MAX_CONNECTIONS_PER_ADDRESS, value: "1000000"} # all ingress traffic, with its streams, has one address
            # Set this to "0" if the node serves plain HTTP and most writes go to rocket topics or have ack.
            - {name: AYDER_HTTP__WORKERS, value: auto} # counts the host's CPUs, because the pod has no limit
            - {name: AYDER_LOGGING__FORMAT, value: json}
            # Limits the memory of idempotency keys, by forgetting those older than two minutes early.
            # - {name: AYDER_TOPICS__IDEMPOTENCY_BUDGET_BYTES, value: "536870912"}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /run/ayder, readOnly: true}
            - {name: tmp, mountPath: /tmp}
          # Allow an hour: opening a large log after a power failure can take minutes.
          startupProbe:
            exec: {command: [python, /usr/local/lib/ayder/healthcheck.py]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # Restart after a minute without a response. A leaderless or overloaded node counts as alive.
          livenessProbe:
            exec: {command: [python, /usr/local/lib/ayder/healthcheck.py]}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Stop routing to a leaderless, lagging or overloaded node. The threshold outlasts an election.
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          # Delay shutdown until the Service has stopped sending new connections.
          lifecycle:
            preStop: {exec: {command: [sleep, "5"]}}
          # No CPU limit, because a throttled leader loses its leadership.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        - name: secret
          secret: {secretName: ayder, defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
