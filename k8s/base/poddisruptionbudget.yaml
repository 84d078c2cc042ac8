# Drains and evictions take one node at a time, so that a majority of three replicas or more stays. A node that comes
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
