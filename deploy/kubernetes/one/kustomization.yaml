# A standalone node: kubectl apply -k deploy/kubernetes/one. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [services.yaml, statefulset.yaml]
# Set the registry name of the image built from deploy/Dockerfile:
# images: [{name: ayder, newName: registry.example.com/ayder, newTag: "1"}]
