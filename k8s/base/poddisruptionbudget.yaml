# Drains and evictions remove one node at a time, so three or more replicas keep their majority. A node that comes
# back with an empty volume is not ready until it is rebuilt, so the next eviction waits for that.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: laila
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: laila
      app.kubernetes.io/component: node
