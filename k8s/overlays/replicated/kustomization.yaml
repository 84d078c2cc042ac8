# Three nodes that keep replicas of one store.
# Create the Secret first (docs/operate/kubernetes.md, Kustomize), then:
#   kubectl apply -k k8s/overlays/replicated
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [../../base]
components:
  - ../../components/replicated

# Set your image here; see docs/operate/kubernetes.md, Kustomize.
images:
  - name: laila-node
    newName: laila-node
    newTag: dev
