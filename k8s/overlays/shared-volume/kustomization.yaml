# Three nodes that share one volume, in addition to their own.
# Create the Secret first (docs/operate/kubernetes.md, Kustomize), then:
#   kubectl apply -k k8s/overlays/shared-volume
# Needs a storage class with ReadWriteMany, see claim.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../../base
  - claim.yaml

configMapGenerator:
  - name: laila-node
    behavior: merge
    literals:
      - LAILA_VOLUMES=/mnt/shared
    options:
      immutable: true

patches:
  - target: {kind: StatefulSet, name: laila}
    patch: |
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: shared
          persistentVolumeClaim:
            claimName: laila-shared
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value:
          name: shared
          mountPath: /mnt/shared

images:
  - name: laila-node
    newName: laila-node
    newTag: dev
