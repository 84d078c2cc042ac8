# Production, with the secret from a secret store (Vault, AWS, Google Cloud, Azure, …) via https://external-secrets.io.
# Any other way to create a Secret `laila-secret` with the keys `secret` and `also-accept` also works.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../../base
  - externalsecret.yaml
components:
  - ../../components/replicated
  - ../../components/production

images:
  - name: laila-node
    newName: registry.example.org/laila-node
    digest: sha256:0000000000000000000000000000000000000000000000000000000000000000
