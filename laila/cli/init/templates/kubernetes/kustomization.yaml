apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [tickets.yaml]
images: [{name: laila-node, newName: laila-node, newTag: "@TAG@"}]
configMapGenerator: [{name: tickets, files: [tickets.py]}]
