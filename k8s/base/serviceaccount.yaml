# Nodes do not use the API server, so no token is mounted.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: laila
automountServiceAccountToken: false
