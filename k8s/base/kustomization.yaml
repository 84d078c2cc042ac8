# Resources common to every cluster. Do not apply this directly: overlays/ add the stores.
# The Secret `laila-secret` and the applications' credentials are not among them, so that no apply can undo a rotation.
# tests/k8s_manifests/test_chart.py keeps the overlays equal to the chart.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - serviceaccount.yaml
  - service.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml

# These label only the resources themselves. Selectors and claims are immutable, so their labels are written inline.
labels:
  - pairs:
      app.kubernetes.io/name: laila
      app.kubernetes.io/part-of: laila

# The name ends in a content hash, so changing a setting creates a new ConfigMap and triggers a rolling update.
configMapGenerator:
  - name: laila-node
    envs: [node.env]
    options:
      immutable: true
