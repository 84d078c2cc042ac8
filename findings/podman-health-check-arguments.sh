#!/usr/bin/env bash
# podman 4.3.1 (Debian 12), through its Docker API.
# Expected: the health check ["CMD", "sh", "-c", "test 1 = 1"] is stored as given. Docker runs the words after CMD as they are.
# Seen: podman joins the words and splits them again at spaces. It stores ["CMD", "sh", "-c", "test", "1", "=", "1"], so the shell runs
#   `test` without arguments, and that always fails. The text after CMD-SHELL stays whole.
# Why it matters: compose files write checks in this form, and `docker compose` sends them through this API. The service never becomes
#   healthy, and the services that depend on it never start.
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
mkdir -p empty .config/containers
cp root/etc/containers/policy.json .config/containers/
tar -C empty -c . | "${engine[@]}" import - box >>log 2>&1 || { tail log; exit 1; }
"${engine[@]}" system service --time 0 "unix://$PWD/api.sock" >>log 2>&1 &
for _ in {1..300}; do [ -S api.sock ] && break; sleep 0.1; done
python3 - <<'PY'
import http.client, json, socket, sys


def ask(method, path, body=None):
    connection = http.client.HTTPConnection("engine")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect("api.sock")
    connection.request(method, f"/v1.41{path}", body and json.dumps(body), {"Content-Type": "application/json"})
    return json.load(connection.getresponse())


stored = []
for test in (["CMD", "sh", "-c", "test 1 = 1"], ["CMD-SHELL", "test 1 = 1"]):
    wanted = {"Image": "localhost/box", "Cmd": ["none"], "Healthcheck": {"Test": test}, "HostConfig": {"NetworkMode": "none"}}
    made = ask("POST", "/containers/create", wanted)
    stored.append(ask("GET", f"/containers/{made['Id']}/json")["Config"]["Healthcheck"]["Test"])
    print(f"sent {json.dumps(test)}, stored {json.dumps(stored[-1])}")
sys.exit(stored != [["CMD", "sh", "-c", "test", "1", "=", "1"], ["CMD-SHELL", "test 1 = 1"]])
PY
