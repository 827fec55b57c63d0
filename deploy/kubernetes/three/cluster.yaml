# Patches that turn the standalone node into a cluster of three.
- {op: replace, path: /spec/replicas, value: 3}
- op: add
  path: /spec/template/spec/topologySpreadConstraints
  value:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway # use DoNotSchedule with three or more machines
      labelSelector:
        matchLabels: {app.kubernetes.io/name: ayder}
# Zones are not a second spread constraint, because the scheduler would then ignore both on machines that have no zone.
- op: add
  path: /spec/template/spec/affinity
  value:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: topology.kubernetes.io/zone
            labelSelector:
              matchLabels: {app.kubernetes.io/name: ayder}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
# Fully qualified names, because a pod can resolve its own without DNS. Change them if the Kubernetes cluster
# domain is not cluster.local.
- op: add
  path: /spec/template/spec/containers/0/env/-
  value:
    name: AYDER_CLUSTER__NODES
    value: >-
      [{"id": "ayder-0", "host": "ayder-0.ayder-peers.$(NAMESPACE).svc.cluster.local", "raft_port": 1108},
      {"id": "ayder-1", "host": "ayder-1.ayder-peers.$(NAMESPACE).svc.cluster.local", "raft_port": 1108},
      {"id": "ayder-2", "host": "ayder-2.ayder-peers.$(NAMESPACE).svc.cluster.local", "raft_port": 1108}]
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: AYDER_CLUSTER__TLS_CA, value: /run/ayder/ca.pem}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: AYDER_CLUSTER__TLS_CERTIFICATE, value: /run/ayder/$(AYDER_RAFT__NODE_ID).certificate.pem}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: AYDER_CLUSTER__TLS_KEY, value: /run/ayder/$(AYDER_RAFT__NODE_ID).key.pem}
# External clients cannot follow redirects to pods, so a follower that cannot forward a request rejects it.
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: AYDER_CLUSTER__FORWARD, value: "true"}
