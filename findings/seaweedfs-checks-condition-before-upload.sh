#!/usr/bin/env bash
# SeaweedFS 4.09 (conda-forge) with its defaults; boto3 1.45.8.
# Expected: of several PUTs with If-None-Match: * that create one key, one succeeds, and the others get 412.
# Seen: that holds for one PUT after another. Of four at the same moment, often all succeed. SeaweedFS 4.18 has one winner.
# Why it matters: a test of conditional writes that sends one request at a time passes, and locks on that server then have several holders.
# Seen 2027-01-03. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge seaweedfs=4.09
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check boto3==1.45.8
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/programs/bin:$PATH
env/bin/python - <<'PY'
import contextlib, os, socket, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError


def free_port():
    while True:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            if listener.getsockname()[1] < 55000:  # SeaweedFS also uses the port that is 10000 higher
                return listener.getsockname()[1]


def create(key):
    with contextlib.suppress(s3.exceptions.from_code("PreconditionFailed")):
        s3.put_object(Bucket="docs", Key=key, Body=os.urandom(100_000), IfNoneMatch="*")
        return 1
    return 0


ports = {name: free_port() for name in ("s3", "master", "volume", "filer")}
os.environ.update(AWS_ACCESS_KEY_ID="reader", AWS_SECRET_ACCESS_KEY="secretword")
os.mkdir("data")
server = subprocess.Popen(
    ["weed", "server", "-dir=data", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", "-s3.port.iceberg=0", "-master.telemetry=false", "-master.peers=none",
     "-master.volumeSizeLimitMB=100", "-volume.max=30", *(f"-{name}.port={port}" for name, port in ports.items())],
    stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
)
config = Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1})
s3 = boto3.client("s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{ports['s3']}", config=config)
try:
    for _ in range(240):
        time.sleep(0.5)
        with contextlib.suppress(BotoCoreError, ClientError):
            s3.create_bucket(Bucket="docs")
            break
    for key in ("first", "second"):  # a new server delays its first writes
        create(key)
    in_turn = [sum(map(create, [f"in-turn-{turn}"] * 4)) for turn in range(15)]
    with ThreadPoolExecutor(4) as threads:
        together = [sum(threads.map(create, [f"together-{turn}"] * 4)) for turn in range(15)]
finally:
    server.kill()
    server.wait()
print("winners of four PUTs in turn: ", *in_turn)
print("winners of four PUTs at once:", *together)
sys.exit(set(in_turn) != {1} or max(together) < 2)
PY
