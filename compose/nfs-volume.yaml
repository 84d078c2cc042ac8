# Puts the shared volume of shared-volume.yaml on an NFS server. The engine's host mounts it, and needs an NFS client.
#
#   export LAILA_NFS_SERVER=files.example.org LAILA_NFS_PATH=/exports/laila
#   docker compose -f compose/shared-volume.yaml -f compose/nfs-volume.yaml up --wait
#
# User 10001 must be able to write in the exported directory. laila needs no special mount options; see
# docs/operate/volumes.md. Containers on one host share one NFS client, so check the volume together with another host.
volumes:
  shared:
    driver_opts:
      type: nfs
      device: ":${LAILA_NFS_PATH:?set it to the exported directory}"
      o: addr=${LAILA_NFS_SERVER:?set it to the name or address of the NFS server},${LAILA_NFS_OPTIONS:-nfsvers=4.2}
