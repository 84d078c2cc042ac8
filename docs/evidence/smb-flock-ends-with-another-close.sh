#!/usr/bin/env bash
# Samba 4.22 (Debian 13) and the SMB client of Linux 6.1 (Debian 12), mounted twice with nolease, as by two machines. Linux 7.2.7 does the same.
# Expected: a flock lasts until its holder unlocks or closes the file (flock(2)).
# Seen: when another process on the holder's machine opens the file with the same flags and closes it, the other machine gets the lock too. A POSIX record lock (lockf) holds.
# Why it matters: a second worker that only tries the lock, and gives up, ends the mutual exclusion between machines.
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
for suite in trixie bookworm; do apt_of "$suite" update; done
apt_of trixie install -y --download-only --no-install-recommends base-files busybox coreutils dash kmod mount python3-minimal cifs-utils samba=2:4.22.11+dfsg-0+deb13u1
apt_of bookworm download user-mode-linux=6.1um4+b13
dpkg-deb -x trixie/archives/base-files_*.deb root
mkdir -p root/usr/{bin,sbin,lib,lib64}
for path in bin sbin lib lib64; do rm -rf "root/${path:?}" && ln -s "usr/$path" "root/$path"; done
for deb in trixie/archives/*.deb user-mode-linux_*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x -C root --keep-directory-symlink; done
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
mkdir -p /run/samba /var/log/samba /var/lib/samba/private /var/cache/samba
printf '[global]\nmap to guest = Bad User\n[share]\npath = /share\nguest ok = yes\nread only = no\nforce user = root\n' >/run/smb.conf
smbd --configfile /run/smb.conf
busybox sleep 8
for client in first second; do mount -t cifs -o guest,nosharesock,nolease //127.0.0.1/share /$client; done
python3 - <<'PY'
import fcntl, os, sys

seen = {}
for lock in (fcntl.flock, fcntl.lockf):
    name = lock.__name__
    open(f"/share/{name}", "w").close()
    lock(os.open(f"/first/{name}", os.O_RDWR), fcntl.LOCK_EX)
    if not os.fork():
        os.close(os.open(f"/first/{name}", os.O_RDWR))
        os._exit(0)
    os.wait()
    try:
        lock(os.open(f"/second/{name}", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
        seen[name] = "granted"
    except OSError:
        seen[name] = "refused"
    print(f"Linux {os.uname().release}, {name}: the lock for the second machine is {seen[name]}")
sys.exit(seen != {"flock": "granted", "lockf": "refused"})
PY
EXPERIMENT
unshare --mount --net --pid --fork --kill-child setsid sh -c 'mount -t proc proc root/proc; mount -t tmpfs memory root/tmp
  chroot root linux.uml mem=1G rootfstype=hostfs rw ubd0=/disk init=/init uml_dir=/tmp con=null con0=null,fd:1' >console 2>&1 </dev/null || true
cat root/output
exit "$(<root/status)"
