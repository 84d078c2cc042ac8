# Production settings: one node per machine, an even spread across zones, reserved memory, and more storage.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

configMapGenerator:
  - name: laila-node
    behavior: merge
    literals:
      - LAILA_LIMITS=max_body=200MiB,body_budget=200MiB
    options:
      immutable: true

patches:
  - path: placement.yaml
    target: {kind: StatefulSet, name: laila}
  - path: resources.yaml
    target: {kind: StatefulSet, name: laila}
  - path: storage.yaml
    target: {kind: StatefulSet, name: laila}
