# The rights of a program that takes locks by laila.locks.connect("kubernetes://NAMESPACE"): Leases of its own namespace.
# No list and no delete: a lock's Lease stays when nobody holds it. Without watch it works too, by asking twice a second.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: laila-locks
rules:
  - apiGroups: ["coordination.k8s.io"]
    resources: ["leases"]
    verbs: ["get", "create", "update", "watch"]
