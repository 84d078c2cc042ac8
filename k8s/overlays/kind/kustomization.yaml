# For a laptop or CI: runs on one machine, with a locally built image.
#   tools/image node && kind load docker-image laila-node:dev
# Create the Secret first (docs/operate/kubernetes.md, Kustomize), then:
#   kubectl apply -k k8s/overlays/kind
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [../replicated]

patches:
  - target: {kind: StatefulSet, name: laila}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/resources/requests
        value: {cpu: 25m, memory: 96Mi, ephemeral-storage: 16Mi}
      - op: replace
        path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
        value: 1Gi
