# The objects of every cluster. Not applied by itself: overlays/ bring the Secret `laila-secret` and what the nodes keep.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - serviceaccount.yaml
  - service.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml

# Only on the objects themselves: selectors and claims can never be changed, so they are written where they are used.
labels:
  - pairs:
      app.kubernetes.io/name: laila
      app.kubernetes.io/part-of: laila

# Its name ends in a hash of what is in it: a changed setting is a new ConfigMap, and that a rolling update.
configMapGenerator:
  - name: laila-node
    envs: [node.env]
    options:
      immutable: true
