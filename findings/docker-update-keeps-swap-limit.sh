#!/usr/bin/env bash
# Docker 20.10.24 (Debian 12) on cgroup v1; 28.5.2 does the same.
# Expected: `docker update --memory 512m --memory-swap -1` raises the memory limit of a container and removes its limit of swap.
# Seen: for a running container with 64 MiB of both, it fails with "invalid argument": the old limit of memory and swap stays in the kernel,
#   which refuses a memory limit above it. The same command succeeds for a stopped container, and with a number in place of -1.
# Why it matters: a tool that lowers a limit for a while cannot restore "no limit" in one step, and leaves the container short of memory.
# Seen 2026-12-27. Needs root and cgroup v1. All runs from a temporary folder, in namespaces of its own; nothing is installed.
set -euo pipefail
if [ "${1:-}" != inside ]; then
  dir=$(mktemp -d)
  trap 'rm -rf "$dir"' EXIT
  cd "$dir"
  mkdir -p lists/partial
  printf '%s\n' "Dir::State::lists \"$dir/lists\";" '#clear APT::Update::Post-Invoke;' '#clear APT::Update::Post-Invoke-Success;' >apt.conf
  own_apt() { apt-get -c apt.conf "$@" >log 2>&1 || { cat log; exit 1; }; }
  own_apt update
  own_apt download docker.io=20.10.24+dfsg1-1+deb12u1+b6 containerd=1.6.20~ds1-1+deb12u3 runc=1.1.5+ds1-1+deb12u1 \
    busybox-static=1:1.35.0-4+deb12u1+b1 libdevmapper1.02.1=2:1.02.185-2
  for deb in *.deb; do dpkg -x "$deb" root; done
  cd "$OLDPWD"
  unshare --net --mount --pid --fork --kill-child --mount-proc "$BASH" "$0" inside "$dir"
  exit
fi

cd "$2"
export PATH=$PWD/root/usr/sbin:$PWD/root/usr/bin:$PWD/root/bin:$PATH LD_LIBRARY_PATH=$PWD/root/lib/x86_64-linux-gnu
export DOCKER_HOST=unix://$PWD/docker.sock
ip link set lo up
mount -t tmpfs none /run
dockerd --host "$DOCKER_HOST" --data-root "$PWD/data" --exec-root "$PWD/exec" --pidfile "$PWD/pid" --storage-driver vfs \
  --iptables=false --ip-masq=false --bridge none >>log 2>&1 &
for _ in {1..300}; do docker version >>log 2>&1 && break; sleep 0.1; done
docker version --format 'Docker {{.Server.Version}}' || { tail log; exit 1; }
tar -C root/bin -c busybox | docker import - box >>log
test -e /sys/fs/cgroup/memory/memory.memsw.limit_in_bytes || { echo "this machine has no cgroup v1 that limits swap"; exit 1; }

update() { # the state of the container, the new limit of memory and swap
  local container result=succeeds
  container=$(docker create --network none --memory 64m --memory-swap 64m box /busybox sleep 60)
  [ "$1" = stopped ] || docker start "$container" >>log
  docker update --memory 512m --memory-swap "$2" "$container" >said 2>&1 || result="fails: $(grep -o 'invalid argument' said)"
  docker rm -f "$container" >>log
  echo "$1, --memory-swap $2: $result"
}
{ update running -1; update stopped -1; update running 1g; } | tee seen
diff - seen <<'TEXT'
running, --memory-swap -1: fails: invalid argument
stopped, --memory-swap -1: succeeds
running, --memory-swap 1g: succeeds
TEXT
