#!/usr/bin/env bash
# The NFSv4.2 client and server of Linux 7.2.7 (Debian unstable), with default mount options.
# Expected: opening a directory revalidates it (close-to-open, nfs(5)), so the client forgets that a name was missing.
# Seen: a file that exists on the server is still missing after that. With the module parameter directory_delegations=N of nfsv4 it is found at once.
# Why it matters: a program that takes a lock, opens the directory and then looks for a file concludes that there is none, and creates it again.
# Seen 2026-12-29. Needs root on Debian for x86-64. All runs in User-Mode Linux from a temporary folder; nothing is installed.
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
for suite in sid; do apt_of "$suite" update; done
apt_of sid install -y --download-only --no-install-recommends base-files busybox coreutils dash kmod mount python3-minimal nfs-kernel-server libpython3-stdlib
apt_of sid download user-mode-linux=7.2um1
dpkg-deb -x sid/archives/base-files_*.deb root
mkdir -p root/usr/{bin,sbin,lib,lib64}
for path in bin sbin lib lib64; do rm -rf "root/${path:?}" && ln -s "usr/$path" "root/$path"; done
for deb in sid/archives/*.deb user-mode-linux_*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x -C root --keep-directory-symlink; done
ln -sfn uml/modules root/usr/lib/modules
printf 'root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n' >root/etc/passwd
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
mkdir -p /share /first /second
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
modprobe nfsd
mount -t nfsd nfsd /proc/fs/nfsd
mkdir -p /var/lib/nfs
mount -t tmpfs state /var/lib/nfs
: >/var/lib/nfs/etab
exportfs -i -o rw,no_root_squash,no_subtree_check,fsid=0 127.0.0.1:/share
rpc.mountd -N 3
rpc.nfsd -N 3 --grace-time 10 4
busybox sleep 12
mount -t nfs -o vers=4.2 127.0.0.1:/ /first
python3 - <<'PY'
import os, sys

missed = {}
for setting in "YN":
    with open("/sys/module/nfsv4/parameters/directory_delegations", "w") as parameter:
        parameter.write(setting)
    missed[setting] = 0
    for number in range(20):
        folder = f"{setting}{number}"
        os.mkdir(f"/first/{folder}")
        assert not os.path.exists(f"/first/{folder}/file")
        open(f"/share/{folder}/file", "w").close()
        os.close(os.open(f"/first/{folder}", os.O_RDONLY | os.O_DIRECTORY))
        missed[setting] += not os.path.exists(f"/first/{folder}/file")
    print(f"Linux {os.uname().release}, directory_delegations={setting}: {missed[setting]} of 20 new files are still missing")
sys.exit(missed != {"Y": 20, "N": 0})
PY
EXPERIMENT
unshare --mount --net --pid --fork --kill-child setsid sh -c 'mount -t proc proc root/proc; mount -t tmpfs memory root/tmp
  chroot root linux.uml mem=1G rootfstype=hostfs rw ubd0=/disk init=/init uml_dir=/tmp con=null con0=null,fd:1' >console 2>&1 </dev/null || true
cat root/output
exit "$(<root/status)"
