#!/usr/bin/env bash
# SeaweedFS 4.18 (conda-forge) with its defaults; boto3 1.45.8.
# Expected: ListObjectsV2 shows the current version of each object, once, and no object whose current version is a delete marker.
# Seen: an object that was written before the bucket got versioning stays listed after its deletion, although a GET answers NoSuchKey.
#   If it is replaced instead, a listing in small pages shows both versions. Objects that were written later are listed correctly.
# Why it matters: after an operator turns versioning on, a program that believes listings sees old objects for ever.
# Seen 2027-01-03. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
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

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError


def free_port():
    while True:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            if listener.getsockname()[1] < 55000:  # SeaweedFS also uses the port that is 10000 higher
                return listener.getsockname()[1]


def exists(key):
    with contextlib.suppress(s3.exceptions.NoSuchKey):
        return bool(s3.get_object(Bucket="docs", Key=key)["Body"].read())
    return False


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
    for key in ("old-deleted", "old-replaced"):
        s3.put_object(Bucket="docs", Key=key, Body=b"1")
    s3.put_bucket_versioning(Bucket="docs", VersioningConfiguration={"Status": "Enabled"})
    time.sleep(2)
    for key in ("new-deleted", "old-replaced"):
        s3.put_object(Bucket="docs", Key=key, Body=b"22")
    for key in ("new-deleted", "old-deleted"):
        s3.delete_object(Bucket="docs", Key=key)
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket="docs", PaginationConfig={"PageSize": 1})
    listed = [(item["Key"], item["Size"]) for page in pages for item in page.get("Contents", ())]
    readable = list(filter(exists, ("new-deleted", "old-deleted", "old-replaced")))
finally:
    server.kill()
    server.wait()
print("listed, with sizes:", listed)
print("readable:", readable)
sys.exit(listed != [("old-deleted", 1), ("old-replaced", 1), ("old-replaced", 2)] or readable != ["old-replaced"])
PY
