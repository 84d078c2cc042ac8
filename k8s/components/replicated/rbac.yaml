# The nodes read how many pods there should be, and make those pods the members of the store.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: laila
  labels:
    app.kubernetes.io/name: laila
    app.kubernetes.io/part-of: laila
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [laila]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: laila
  labels:
    app.kubernetes.io/name: laila
    app.kubernetes.io/part-of: laila
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: laila
subjects:
  - kind: ServiceAccount
    name: laila
