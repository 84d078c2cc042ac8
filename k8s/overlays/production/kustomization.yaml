# For production: copy this directory, and set your image, secret store and storage class.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [../../base]
components:
  - ../../components/replicated
  - ../../components/production
  # - ../../components/openshift

# Pinned by digest, so that the image you tested is the one that runs. Replace this placeholder with your digest
# (docker buildx imagetools inspect IMAGE), or: kustomize edit set image laila-node=REGISTRY/laila-node@sha256:DIGEST
images:
  - name: laila-node
    newName: registry.example.org/laila-node
    digest: sha256:0000000000000000000000000000000000000000000000000000000000000000
