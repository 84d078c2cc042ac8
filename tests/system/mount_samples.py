"""How each file system that laila knows by name appears in mountinfo, and where that fact comes from.

"mounted" is a real mount of Debian 12's package. "reported" is the output that users have published, where the source
is closed or was not read.
"""

# name in laila: the type and the source as the kernel shows them
SAMPLES = {
    "nfs": "nfs server:/share",  # mounted (tests/guest)
    "nfs4": "nfs4 server:/",  # mounted (tests/guest)
    "cifs": "cifs //server/share",  # mounted (tests/guest)
    "overlay": "overlay overlay",  # mounted
    "fuse.mfs": "fuse mfs\\043master:9421",  # mounted, 3.0.117; mfsmount.c of 4.59 has both this and `fuse.mfs`
    "fuse": "fuse /srv/source",  # mounted: bindfs 1.14.7, like davfs2 1.6.1, does not name itself
    "fuse.sshfs": "fuse.sshfs user@host:/srv",  # mounted, 3.7.3
    "fuse.mergerfs": "fuse.mergerfs a:b",  # mounted, 2.33.5
    "fuse.gocryptfs": "fuse.gocryptfs /srv/cipher",  # mounted, 2.3
    "fuse.rclone": "fuse.rclone remote:",  # mounted, 1.60.1
    "fuse.s3fs": "fuse.s3fs s3fs",  # mounted, 1.90
    "fuse.glusterfs": "fuse.glusterfs n1:/volume",  # mounted, 10.3
    "smb3": "smb3 //server/share",  # Linux 6.1, fs/smb/client
    "ceph": "ceph monitor:/",  # Linux 6.1, fs/ceph
    "gfs2": "gfs2 /dev/sdb",  # Linux 6.1, fs/gfs2
    "ocfs2": "ocfs2 /dev/sdb",  # Linux 6.1, fs/ocfs2
    "virtiofs": "virtiofs tag",  # Linux 6.1, fs/fuse
    "vboxsf": "vboxsf share",  # Linux 6.1, fs/vboxsf
    "smbfs": "smbfs //server/share",  # XNU; by statfs
    "afpfs": "afpfs //server/share",  # XNU; by statfs
    "lustre": "lustre server@tcp:/fs",  # its source, lustre_fs_type
    "beegfs": "beegfs beegfs_nodev",  # its source, BEEGFS_MODULE_NAME_STR
    "fuse.ceph-fuse": "fuse.ceph-fuse ceph-fuse",  # its documentation
    "fuse.mountpoint-s3": "fuse mountpoint-s3",  # its tests
    "fuse.blobfuse": "fuse blobfuse",  # its source
    "fuse.gcsfuse": "fuse.gcsfuse bucket",  # its source
    "fuse.goofys": "fuse.goofys bucket",  # its tests; older versions are plain `fuse`
    "fuse.blobfuse2": "fuse blobfuse2",  # reported
    "fuse.juicefs": "fuse.juicefs JuiceFS:name",  # reported
    "fuse.seaweedfs": "fuse.seaweedfs filer:8888:/",  # reported
    "gpfs": "gpfs fs1",  # reported
    "fuse.grpcfuse": "fuse.grpcfuse grpcfuse",  # reported
    "fuse.osxfs": "fuse.osxfs osxfs",  # reported
    "fakeowner": "fakeowner /run/host_mark/Users",  # reported
    "fuse.vmhgfs-fuse": "fuse.vmhgfs-fuse vmhgfs-fuse",  # reported
}
