# A namespace that only admits restricted pods, such as laila's. Optional: any namespace works.
#   kubectl apply -f k8s/namespace.yaml && kubectl config set-context --current --namespace laila
apiVersion: v1
kind: Namespace
metadata:
  name: laila
  labels:
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
    pod-security.kubernetes.io/audit: restricted
