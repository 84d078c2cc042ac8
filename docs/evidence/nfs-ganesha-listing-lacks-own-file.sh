#!/usr/bin/env bash
# NFS-Ganesha 4.3 on ext4 and the NFSv4.2 client of Linux 6.1 (both Debian 12), with default mount options.
# Expected: a process that has created a file finds it in the next listing of the directory. NFSv4 has a change attribute for this.
# Seen: if the file is created right after the directory's previous change, some later listings lack it. After a pause of 50 ms, none does.
# Why it matters: a program that finds its log segments by listing their directory misses one that it has just written.
# Seen 2026-12-30. Needs root on Debian for x86-64. All runs in User-Mode Linux from a temporary folder; nothing is installed.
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
apt_of bookworm install -y --download-only --no-install-recommends base-files busybox coreutils dash kmod mount python3-minimal libpython3-stdlib netbase nfs-ganesha=4.3-2 nfs-ganesha-vfs=4.3-2
apt_of bookworm download user-mode-linux=6.1um4+b13
dpkg-deb -x bookworm/archives/base-files_*.deb root
mkdir -p root/usr/{bin,sbin,lib,lib64}
for path in bin sbin lib lib64; do rm -rf "root/${path:?}" && ln -s "usr/$path" "root/$path"; done
for deb in bookworm/archives/*.deb user-mode-linux_*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x -C root --keep-directory-symlink; done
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
mkdir -p /share /first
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
mkdir -p /var/lib/nfs/ganesha
ln -sf /proc/mounts /etc/mtab
cat >/run/ganesha.conf <<CONF
NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; }
NFSV4 { Graceless = true; }
EXPORT { Export_Id = 1; Path = /share; Pseudo = /; Access_Type = RW; Squash = None; FSAL { Name = VFS; } }
CONF
ganesha.nfsd -F -f /run/ganesha.conf -L /run/ganesha.log -p /run/ganesha.pid &
for _ in $(seq 60); do busybox grep -qs 'SERVER INITIALIZED' /run/ganesha.log && break || sleep 0.5; done
modprobe nfsv4
mount -t nfs -o vers=4.2 127.0.0.1:/ /first
python3 - <<'PY'
import os, sys, time

missed = {}
for pause in (0, 0.05):
    missed[pause] = 0
    for number in range(100):
        folder = f"/first/{pause}-{number}"
        os.mkdir(folder)
        open(f"{folder}/first", "x").close()
        assert os.listdir(folder) == ["first"]
        if pause:
            time.sleep(pause)
        os.close(os.open(f"{folder}/second", os.O_RDWR | os.O_CREAT))
        time.sleep(0.05)
        missed[pause] += "second" not in os.listdir(folder)
    print(f"Linux {os.uname().release}, pause of {pause} s: {missed[pause]} of 100 listings lack the new file")
sys.exit(not missed[0] or missed[0.05] > 0)
PY
EXPERIMENT
unshare --mount --net --pid --fork --kill-child setsid sh -c 'mount -t proc proc root/proc; mount -t tmpfs memory root/tmp
  chroot root linux.uml mem=1G rootfstype=hostfs rw ubd0=/disk init=/init uml_dir=/tmp con=null con0=null,fd:1' >console 2>&1 </dev/null || true
cat root/output
exit "$(<root/status)"
