#!/usr/bin/env bash
# SeaweedFS 4.18 (conda-forge) with its defaults; boto3 1.45.8.
# Expected: four conditional PUTs of one key at the same moment take about as long as four PUTs one after another: some milliseconds each.
# Seen: exactly one wins, as it should, but a PUT that meets another often waits two seconds or more. Four PUTs of different keys do not.
# Why it matters: locks, leases and counters on S3 are conditional PUTs of one key, so contention costs seconds instead of milliseconds.
# Seen 2027-01-01. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge seaweedfs=4.18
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
    began = time.monotonic()
    with contextlib.suppress(s3.exceptions.from_code("PreconditionFailed")):
        s3.put_object(Bucket="docs", Key=key, Body=b"1", IfNoneMatch="*")
    return time.monotonic() - began


ports = {name: free_port() for name in ("s3", "master", "volume", "filer")}
os.environ.update(AWS_ACCESS_KEY_ID="reader", AWS_SECRET_ACCESS_KEY="secretword")
os.mkdir("data")
server = subprocess.Popen(
    ["weed", "server", "-dir=data", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", "-s3.port.iceberg=0", "-master.telemetry=false",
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
    with ThreadPoolExecutor(4) as threads:
        apart = sorted(max(threads.map(create, [f"apart-{turn}-{n}" for n in range(4)])) for turn in range(15))
        together = sorted(max(threads.map(create, [f"together-{turn}"] * 4)) for turn in range(15))
finally:
    server.kill()
    server.wait()
print("seconds for four keys:", *(f"{seconds:.2f}" for seconds in apart))
print("seconds for one key:  ", *(f"{seconds:.2f}" for seconds in together))
sys.exit(not apart[-3] < 0.5 < 1 <= together[-3])
PY
