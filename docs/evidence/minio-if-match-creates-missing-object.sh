#!/usr/bin/env bash
# MinIO 2025-01-20 (conda-forge) with its defaults; boto3 1.45.8.
# Expected: a PUT with If-Match fails if the object does not exist, since no ETag can match then (RFC 9110, 13.1.1).
# Seen: MinIO refuses a wrong ETag while the object exists, but once it is deleted, the PUT succeeds and creates it.
# Why it matters: a compare-and-swap that races with a delete reports success, and brings the deleted object back.
# Seen 2026-12-31. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge minio-server=2025.01.20.14.49.07
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check boto3==1.45.8
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
env/bin/python - <<'PY'
import contextlib, os, socket, subprocess, sys, time

import boto3
from botocore.exceptions import BotoCoreError, ClientError

with socket.create_server(("127.0.0.1", 0)) as listener:
    address = f"127.0.0.1:{listener.getsockname()[1]}"
USER, PASSWORD = "example", os.urandom(16).hex()
env = dict(os.environ, MINIO_ROOT_USER=USER, MINIO_ROOT_PASSWORD=PASSWORD, MINIO_BROWSER="off", MINIO_UPDATE="off")
s3 = boto3.client("s3", "us-east-1", endpoint_url=f"http://{address}", aws_access_key_id=USER, aws_secret_access_key=PASSWORD)
place = {"Bucket": "docs", "Key": "counter"}


def put_if(what, tag):
    try:
        s3.put_object(**place, Body=b"2", IfMatch=tag)
        outcome = "stored"
    except ClientError as error:
        outcome = error.response["Error"]["Code"]
    print(f"{what}: {outcome}")
    return outcome


command = ["programs/bin/minio", "server", "--address", address, "--certs-dir", "certs", "data"]
server = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
try:
    for _ in range(120):
        time.sleep(0.5)
        with contextlib.suppress(BotoCoreError, ClientError):
            s3.create_bucket(Bucket="docs")
            break
    tag = s3.put_object(**place, Body=b"1")["ETag"]
    seen = [put_if("another ETag", f'"{"0" * 32}"')]
    s3.delete_object(**place)
    seen.append(put_if("the ETag of the deleted object", tag))
    seen.append(s3.get_object(**place)["Body"].read())
finally:
    server.kill()
    server.wait()
sys.exit(seen != ["PreconditionFailed", "stored", b"2"])
PY
