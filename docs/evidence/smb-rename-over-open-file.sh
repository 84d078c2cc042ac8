#!/usr/bin/env bash
# Samba 4.22 (Debian 13) and the SMB client of Linux 6.1 (Debian 12), mounted twice with default options, as by two machines.
# Expected: rename(new, name) replaces the file atomically, or fails and leaves it alone. Whoever opens the name afterwards gets the new file.
# Seen: while the other machine has the file open, the rename fails with ENOENT, although both files existed. When that machine closes the file, the old one is gone, and the new one still has its temporary name.
# Why it matters: write, fsync, rename is how programs replace a file safely. Here one reader on another machine turns it into a deletion.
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
for client in first second; do mount -t cifs -o guest,nosharesock //127.0.0.1/share /$client; done
python3 - <<'PY'
import errno, os, sys, time

for name in ("document", "new"):
    with open(f"/first/{name}", "w") as file:
        file.write(name)
time.sleep(2)
with open("/second/document") as reader:
    reader.read()
    try:
        os.rename("/first/new", "/first/document")
        outcome = "succeeds"
    except OSError as error:
        outcome = errno.errorcode[error.errno]
time.sleep(3)
left = sorted(set(os.listdir("/share")) - {"lost+found"})
print(f"Linux {os.uname().release}: rename over a file that is open elsewhere: {outcome}; files on the server: {left}")
sys.exit((outcome, left) != ("ENOENT", ["new"]))
PY
EXPERIMENT
unshare --mount --net --pid --fork --kill-child setsid sh -c 'mount -t proc proc root/proc; mount -t tmpfs memory root/tmp
  chroot root linux.uml mem=1G rootfstype=hostfs rw ubd0=/disk init=/init uml_dir=/tmp con=null con0=null,fd:1' >console 2>&1 </dev/null || true
cat root/output
exit "$(<root/status)"
