# A cluster of three nodes: kubectl apply -k deploy/kubernetes/three. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../one, disruption-budget.yaml]
patches: [{path: cluster.yaml, target: {kind: StatefulSet, name: ayder}}]
