#!/usr/bin/env bash
# kube-apiserver 1.34.3 over etcd 3.4.16 (conda-forge).
# Expected: a PUT with a resourceVersion is a compare-and-swap. If the object was deleted, it fails with 404, as it does for a ConfigMap.
# Seen: for a Lease it succeeds with 201, and creates the Lease again with the old holder. That holds even if another holder has come and gone
#   in between. Only a PUT that also has the old metadata.uid fails, and with 409 rather than 404.
# Why it matters: a lock that renews with just the name and the resourceVersion does not notice that it was lost, and a counter in the Lease,
#   such as leaseTransitions, goes backwards.
# Seen 2026-12-28. Needs micromamba and openssl. Installs into a temporary folder; the servers listen on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge kubernetes-server=1.34.3 etcd=3.4.16
  openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=test -addext subjectAltName=IP:127.0.0.1
} >log 2>&1 || { cat log; exit 1; }
python3 - <<'PY'
import atexit, json, secrets, socket, ssl, subprocess, sys, time, urllib.error, urllib.request


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def start(program, *flags):
    process = subprocess.Popen([f"programs/bin/{program}", *flags], stderr=open("log", "a"))
    atexit.register(lambda: (process.kill(), process.wait()))


def call(method, path, body=None):
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"https://127.0.0.1:{port}{path}", body and json.dumps(body).encode(), headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=30, context=ssl.create_default_context(cafile="cert.pem")) as answer:
            return answer.status, json.load(answer)
    except OSError as error:
        return getattr(error, "code", 0), None


token, port, etcd = secrets.token_hex(), free_port(), f"http://127.0.0.1:{free_port()}"
with open("users.csv", "w") as users:
    users.write(f"{token},admin,1,system:masters\n")
start("etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", f"--listen-peer-urls=http://127.0.0.1:{free_port()}")
start("kube-apiserver", f"--etcd-servers={etcd}", "--bind-address=127.0.0.1", f"--secure-port={port}", "--advertise-address=10.0.0.1",
      "--endpoint-reconciler-type=none", "--tls-cert-file=cert.pem", "--tls-private-key-file=key.pem", "--token-auth-file=users.csv",
      "--service-account-issuer=test", "--service-account-key-file=key.pem", "--service-account-signing-key-file=key.pem")
deadline = time.monotonic() + 180
while call("GET", "/api/v1/namespaces/default")[0] != 200:
    if time.monotonic() > deadline:
        sys.exit(open("log").read()[-2000:])
    time.sleep(0.5)

seen = []
for path in ("/api/v1/namespaces/default/configmaps", "/apis/coordination.k8s.io/v1/namespaces/default/leases"):
    holders = []
    for holder in ("first", "second"):
        holders.append(call("POST", path, {"metadata": {"name": "lock", "labels": {"holder": holder}}})[1])
        call("DELETE", f"{path}/lock")
    for fields in (["resourceVersion", "uid"], ["resourceVersion"]):
        metadata = {key: holders[0]["metadata"][key] for key in ("name", "labels", *fields)}
        status, found = call("PUT", f"{path}/lock", {"metadata": metadata})
        print(f"{holders[0]['kind']}: PUT with the old {' and '.join(fields)}: {status}", found["metadata"]["labels"] if found else "")
        seen.append(status)
sys.exit(seen[1:] != [404, 409, 201])
PY
