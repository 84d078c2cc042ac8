# Not every storage class supports ReadWriteMany: NFS, CephFS, Azure Files, EFS and Filestore do, but cloud block disks
# do not. If the default class does not, the claim and the pods stay Pending, and `kubectl describe pvc laila-shared`
# says why; set storageClassName. Before you rely on the volume's locks, check that they are exclusive:
#   kubectl exec laila-0 -- laila volume check /mnt/shared --with laila-1.laila-peers:7400 --with laila-2.laila-peers:7400
# Every pod that mounts this claim needs the fsGroup of the nodes, 10001.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: laila-shared
  labels:
    app.kubernetes.io/name: laila
    app.kubernetes.io/part-of: laila
spec:
  accessModes: [ReadWriteMany]
  # storageClassName: your-class-with-read-write-many
  resources:
    requests:
      storage: 10Gi
