# Set this before the first apply: a StatefulSet's claim templates are immutable.
- op: replace
  path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
  value: 100Gi
# Without a class the cluster's default is used. The class must honour fsync, and let a volume follow its pod.
# - op: add
#   path: /spec/volumeClaimTemplates/0/spec/storageClassName
#   value: your-fast-class
