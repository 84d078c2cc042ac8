#!/usr/bin/env bash
# MinIO 2025-01-20, Garage 2.2.0 and SeaweedFS 4.18 (conda-forge) with their defaults; boto3 1.45.8.
# Expected: S3 keys may have up to 1024 bytes, and a server with a lower limit answers KeyTooLongError.
# Seen: MinIO and SeaweedFS refuse a key of 256 letters; MinIO says that it "contains unsupported characters". Garage takes 479 letters, and answers
#   480 with 503 ServiceUnavailable, "Could not reach quorum". Slashes help on MinIO and SeaweedFS (803 bytes in four parts work), not on Garage.
# Why it matters: keys made from URLs or escaped names work at AWS and fail here. Clients retry a 503, and operators look for a node that is down.
# Seen 2026-12-27. Needs micromamba. Installs into a temporary folder; the servers listen on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge minio-server=2025.01.20.14.49.07 garage=2.2.0 seaweedfs=4.18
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

KEY, SECRET = "GK" + "1" * 24, "2" * 64


def free_port():
    while True:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            if listener.getsockname()[1] < 55000:  # SeaweedFS also uses the port that is 10000 higher
                return listener.getsockname()[1]


def run(*command, **options):
    return subprocess.run(command, check=True, capture_output=True, text=True, **options).stdout


@contextlib.contextmanager
def serving(kind, folder):
    """Start one server with its data in `folder`; yield a client for its bucket "docs". The server is killed at the end."""
    port, second, third, fourth = (free_port() for _ in range(4))
    env = dict(os.environ, MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off",
               AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET)
    garage = ["garage", "-c", "garage.toml"]
    with open("garage.toml", "w") as file:
        file.write(f'metadata_dir = "{folder}/meta"\ndata_dir = "{folder}/data"\nreplication_factor = 1\n'
                   f'rpc_bind_addr = "127.0.0.1:{second}"\nrpc_public_addr = "127.0.0.1:{second}"\nrpc_secret = "{"3" * 64}"\n'
                   f'[s3_api]\ns3_region = "us-east-1"\napi_bind_addr = "127.0.0.1:{port}"\n')
    command = {
        "minio": ["minio", "server", "--address", f"127.0.0.1:{port}", f"{folder}/data"],
        "garage": [*garage, "server"],
        "seaweedfs": ["weed", "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", f"-s3.port={port}",
                      f"-master.port={second}", f"-volume.port={third}", f"-filer.port={fourth}", "-s3.port.iceberg=0",
                      "-master.volumeSizeLimitMB=100", "-volume.max=30", "-master.telemetry=false"],
    }[kind]
    s3 = boto3.client("s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{port}", aws_access_key_id=KEY, aws_secret_access_key=SECRET,
                      config=Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}))
    server = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        for _ in range(240):
            time.sleep(0.5)
            with contextlib.suppress(BotoCoreError, ClientError, subprocess.CalledProcessError):
                if kind == "garage":
                    run(*garage, "layout", "assign", "-z", "a", "-c", "1G", run(*garage, "node", "id", "-q").partition("@")[0])
                    run(*garage, "layout", "apply", "--version", "1")
                    run(*garage, "key", "import", "--yes", KEY, SECRET)
                    run(*garage, "key", "allow", "--create-bucket", KEY)
                s3.create_bucket(Bucket="docs")
                break
        else:
            sys.exit(f"{kind} did not start")
        yield s3
    finally:
        server.kill()
        server.wait()


def put(s3, key):
    try:
        s3.put_object(Bucket="docs", Key=key, Body=b"1")
    except ClientError as error:
        print(f"  {len(key)} bytes: {error.response['Error']['Code']}: {error.response['Error']['Message'][:60]}")
        return error.response["Error"]["Code"]
    print(f"  {len(key)} bytes: stored")
    return "stored"


seen = {}
for kind, longest in (("minio", 255), ("seaweedfs", 255), ("garage", 479)):
    print(kind)
    os.mkdir(kind)
    with serving(kind, os.path.abspath(kind)) as s3:
        seen[kind] = [put(s3, key) for key in ("x" * longest, "x" * (longest + 1), "/".join(["y" * 200] * 4))]
sys.exit(seen != {
    "minio": ["stored", "XMinioInvalidObjectName", "stored"],
    "seaweedfs": ["stored", "KeyTooLongError", "stored"],
    "garage": ["stored", "ServiceUnavailable", "ServiceUnavailable"],
})
PY
