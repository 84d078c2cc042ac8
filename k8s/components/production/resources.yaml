# The memory request equals the limit, so nodes are among the last pods to be evicted under memory pressure.
- op: replace
  path: /spec/template/spec/containers/0/resources
  value:
    requests: {cpu: 500m, memory: 2Gi, ephemeral-storage: 256Mi}
    limits: {cpu: "2", memory: 2Gi, ephemeral-storage: 2Gi}
