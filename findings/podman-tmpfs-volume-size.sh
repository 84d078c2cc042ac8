#!/usr/bin/env bash
# podman 4.3.1 (Debian 12), `podman volume create`, with its storage on a file system without project quotas.
# Expected: a volume with type=tmpfs and o=size=8m is a tmpfs of 8 MiB, as with Docker and with podman 5.8.2.
# Seen: podman takes `size` for a quota of its own storage, also for a tmpfs, and refuses the volume: "volume options size and inodes not
#   supported. Filesystem does not support Project Quota". The same limit as o=nr_blocks=2048 (pages) is accepted.
# Why it matters: a tmpfs volume is the usual way to give a container a small disk, in compose files and in tests of a full disk.
# Seen 2026-12-26. Needs root. All runs from a temporary folder, in namespaces of its own; nothing is installed.
set -euo pipefail
if [ "${1:-}" != inside ]; then
  dir=$(mktemp -d)
  trap 'rm -rf "$dir"' EXIT
  cd "$dir"
  mkdir -p lists/partial
  printf '%s\n' "Dir::State::lists \"$dir/lists\";" '#clear APT::Update::Post-Invoke;' '#clear APT::Update::Post-Invoke-Success;' >apt.conf
  own_apt() { apt-get -c apt.conf "$@" >log 2>&1 || { cat log; exit 1; }; }
  own_apt update
  own_apt download podman=4.3.1+ds1-8+deb12u1+b3 \
    conmon=2.1.6+ds1-1 runc=1.1.5+ds1-1+deb12u1 golang-github-containers-common=0.50.1+ds1-4 libgpgme11=1.18.0-3+b1 \
    libsubid4=1:4.13+dfsg1-1+deb12u2 libdevmapper1.02.1=2:1.02.185-2 libassuan0=2.5.5-5 libglib2.0-0=2.74.6-2+deb12u9
  for deb in *.deb; do dpkg -x "$deb" root; done
  cd "$OLDPWD"
  unshare --net --mount --pid --fork --kill-child --mount-proc "$BASH" "$0" inside "$dir"
  exit
fi

cd "$2"
export PATH=$PWD/root/usr/sbin:$PWD/root/usr/bin:$PATH HOME=$PWD
export LD_LIBRARY_PATH=$PWD/root/lib/x86_64-linux-gnu:$PWD/root/usr/lib/x86_64-linux-gnu
for folder in /run /var/lib /dev/shm; do mount -t tmpfs none $folder; done
engine=(podman --storage-driver vfs --cgroup-manager cgroupfs --events-backend none --conmon "$PWD/root/usr/bin/conmon"
  --runtime "$PWD/root/usr/sbin/runc" --network-config-dir "$PWD/networks")
podman --version
make() { "${engine[@]}" volume create --opt type=tmpfs --opt device=tmpfs --opt "o=$2" "$1" 2>&1; }
if said=$(make by-size size=8m); then
  echo "size=8m is accepted now"
  exit 1
fi
echo "size=8m: $said"
grep -q "does not support Project Quota" <<<"$said"
said=$(make by-pages nr_blocks=2048)
echo "nr_blocks=2048: $said"
