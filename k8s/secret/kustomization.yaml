# Generates the Secret `laila-secret` from two files that k8s/new-secret creates here and git ignores. Its name ends in
# a hash, so a change creates a new Secret and triggers a rolling update; nodes not yet updated keep the old secret.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

secretGenerator:
  - name: laila-secret
    files:
      - secret=secret.txt
      - also-accept=also-accept.txt
    options:
      immutable: true
      labels:
        app.kubernetes.io/name: laila
        app.kubernetes.io/part-of: laila
