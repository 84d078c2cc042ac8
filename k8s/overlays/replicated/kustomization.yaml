# Three nodes that keep replicas of one store.
#   k8s/new-secret && kubectl apply -k k8s/overlays/replicated
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [../../base]
components:
  - ../../components/replicated
  - ../../secret

# Set your image here; see docs/operate/kubernetes.md, Image.
images:
  - name: laila-node
    newName: laila-node
    newTag: dev
