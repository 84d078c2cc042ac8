# Permissions for a program that uses laila.locks.connect("kubernetes://NAMESPACE"): the Leases in its own namespace.
# `list` and `delete` are not needed, because a Lease is kept after release. Without `watch`, it polls twice a second.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: laila-locks
rules:
  - apiGroups: ["coordination.k8s.io"]
    resources: ["leases"]
    verbs: ["get", "create", "update", "watch"]
