#!/usr/bin/env bash
# SeaweedFS 4.18 (conda-forge) with its defaults; boto3 1.45.8.
# Expected: if only the object `a/b` exists, GET of `a` answers 404 NoSuchKey, and `a` can be created: keys are plain strings.
# Seen: GET of `a` answers 200 with no bytes and an empty ETag, while HEAD and a GET with a Range answer 404. PUT of `a` fails with InternalError.
# Why it matters: a program that reads an object to see whether it exists takes the missing one for empty or damaged. An object that really is
#   empty has an ETag, which tells the two apart.
# Seen 2026-12-27. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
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


def answer(call, key, **options):
    try:
        found = call(Bucket="docs", Key=key, **options)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return f"{found['ResponseMetadata']['HTTPStatusCode']}, {found.get('ContentLength')} bytes, ETag {found['ETag']}"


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
    s3.put_object(Bucket="docs", Key="a/b", Body=b"1")
    s3.put_object(Bucket="docs", Key="empty", Body=b"")
    seen = {
        "GET a": answer(s3.get_object, "a"),
        "HEAD a": answer(s3.head_object, "a"),
        "GET a, Range": answer(s3.get_object, "a", Range="bytes=0-0"),
        "PUT a": answer(s3.put_object, "a", Body=b"2"),
        "GET empty": answer(s3.get_object, "empty"),
    }
finally:
    server.kill()
    server.wait()
for request, result in seen.items():
    print(f"{request}: {result}")
sys.exit(list(seen.values()) != [
    '200, 0 bytes, ETag ""', "404", "NoSuchKey", "InternalError", '200, 0 bytes, ETag "d41d8cd98f00b204e9800998ecf8427e"',
])
PY
