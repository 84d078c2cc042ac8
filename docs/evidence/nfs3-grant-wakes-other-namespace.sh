#!/usr/bin/env bash
# The NFSv3 client and server of Linux 6.1 (Debian 12), with default mount options. Three network namespaces of one
# kernel each mount the share, as containers do that mount it themselves.
# Expected: when the holder of a flock releases it, one of two blocked waiters gets it.
# Seen: both get it. Each namespace numbers its requests from zero, and the kernel matches the server's grant by that
# number against the blocked requests of all namespaces. Waiters that repeat a non-blocking flock get it one at a time.
# Why it matters: a test bed that simulates NFS clients by namespaces shows two holders, and so may such containers.
# Seen 2027-01-04. Needs root on Debian for x86-64. All runs in User-Mode Linux from a temporary folder; nothing is installed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | awk '/debian/ && !/security/ && !seen++')
apt_of() { # SUITE ARGUMENT...
  mkdir -p "$1"/{lists,archives}/partial
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >"$1/list"
  apt-get -qq -o Dir::Etc::SourceList="$dir/$1/list" -o Dir::Etc::SourceParts=/dev/null -o Dir::State::Lists="$dir/$1/lists" \
    -o Dir::State::status=/dev/null -o Dir::Cache="$dir/$1" -o Dir::Cache::archives=archives -o APT::Sandbox::User=root "${@:2}" >/dev/null
}
apt_of bookworm update
apt_of bookworm install -y --download-only --no-install-recommends base-files busybox coreutils dash kmod mount python3-minimal libpython3-stdlib netbase iproute2 util-linux rpcbind nfs-kernel-server
apt_of bookworm download user-mode-linux=6.1um4+b13
dpkg-deb -x bookworm/archives/base-files_*.deb root
mkdir -p root/usr/{bin,sbin,lib,lib64}
for path in bin sbin lib lib64; do rm -rf "root/${path:?}" && ln -s "usr/$path" "root/$path"; done
for deb in bookworm/archives/*.deb user-mode-linux_*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x -C root --keep-directory-symlink; done
ln -sfn uml/modules root/usr/lib/modules
printf 'root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n_rpc:x:100:65534::/:/bin/false\n' >root/etc/passwd
printf 'root:x:0:\nnogroup:x:65534:\n' >root/etc/group
echo '127.0.0.1 localhost guest' >root/etc/hosts
mkfs.ext4 -qF root/disk 64M >/dev/null
cat >root/init <<'INIT'
#!/bin/sh
export PATH=/usr/sbin:/usr/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mount -t tmpfs run /run
mkdir -p /share
mount /dev/ubda /share
busybox hostname guest
busybox ip link set lo up
sh -e /experiment >/output 2>&1
echo $? >/status
busybox sync /output /status
busybox poweroff -nf
INIT
chmod +x root/init
cat >root/experiment <<'EXPERIMENT'
ln -sf /proc/mounts /etc/mtab
mkdir -p /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
modprobe -a nfsd nfsv3 veth bridge
ip link add switch type bridge
ip address add 10.9.0.1/24 dev switch
ip link set switch up
rpcbind
rpc.statd --no-notify
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,sync,no_subtree_check,no_root_squash,fsid=1 10.9.0.0/24:/share
rpc.mountd
rpc.nfsd -N 4 4
echo Y >/proc/fs/lockd/nlm_end_grace

cat >/client.py <<'PY'
import fcntl, os, sys, time

number, how = int(sys.argv[1]), sys.argv[2]


def wait_for(name):
    while not os.path.exists(f"/marks/{how}-{name}"):
        time.sleep(0.05)


def mark(name):
    open(f"/marks/{how}-{name}", "x").close()


file = open(f"/mnt/{how}.lock", "a+")
if number == 2:
    fcntl.flock(file, fcntl.LOCK_EX)
    mark("held")
    wait_for("waits3")
    wait_for("waits4")
    time.sleep(2)
    fcntl.flock(file, fcntl.LOCK_UN)
    time.sleep(3)
    holders = [name for name in os.listdir("/marks") if name.startswith(f"{how}-holds")]
    print(f"Linux {os.uname().release}, {how} waiters: {len(holders)} hold the exclusive lock")
    mark("counted")
    sys.exit(len(holders) != {"blocking": 2, "polling": 1}[how])
wait_for("held")
mark(f"waits{number}")
while True:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | (fcntl.LOCK_NB if how == "polling" else 0))
        break
    except BlockingIOError:
        time.sleep(0.05)
mark(f"holds{number}")
wait_for("counted")
PY
cat >/client <<'CLIENT'
busybox hostname "client$1"
mount -t tmpfs run /run
mount -t tmpfs state /var/lib/nfs
mkdir /run/rpcbind /var/lib/nfs/sm /var/lib/nfs/sm.bak
ip link add eth0 type veth peer name "port$1" netns 1
nsenter --target 1 --net ip link set "port$1" master switch up
ip address add "10.9.0.$1/24" dev eth0
ip link set eth0 up
ip link set lo up
rpcbind
rpc.statd --no-notify
mount -t nfs -o vers=3 10.9.0.1:/share /mnt
python3 /client.py "$1" blocking
python3 /client.py "$1" polling
CLIENT
mkdir -p /marks /mnt
for number in 3 4; do unshare --net --uts --mount sh -e /client "$number" & done
timeout 120 unshare --net --uts --mount sh -e /client 2
EXPERIMENT
unshare --mount --net --pid --fork --kill-child setsid sh -c 'mount -t proc proc root/proc; mount -t tmpfs memory root/tmp
  chroot root linux.uml mem=1G rootfstype=hostfs rw ubd0=/disk init=/init uml_dir=/tmp con=null con0=null,fd:1' >console 2>&1 </dev/null || true
cat root/output
exit "$(<root/status)"
