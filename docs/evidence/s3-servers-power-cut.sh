#!/usr/bin/env bash
# MinIO 2025-01-20, Garage 2.2.0 and SeaweedFS 4.18 (conda-forge), each as a single server on ext4; boto3 1.45.8.
# Expected: an object whose PUT was answered with 200 survives a power cut, as at AWS; at least with the server's option for fsync.
# Seen: of 20 acknowledged objects, MinIO keeps 19 (it loses the last), Garage 0 and SeaweedFS 0. With MINIO_FS_OSYNC=on, and with Garage's
#   metadata_fsync and data_fsync, all 20 stay. SeaweedFS keeps 0 even with `fs.configure -fsync`.
# Why it matters: programs delete their own copy, or commit a reference, when the PUT has succeeded. The S3 API does not show these settings.
# The power cut is ext4's shutdown ioctl without a flush of the journal. The commit interval is long so that the result does not depend on timing.
# Seen 2026-12-27. Needs root, loop devices and micromamba. Installs into a temporary folder; mounts and network are in namespaces of its own.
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
unshare --mount --net env/bin/python - <<'PY'
import contextlib, fcntl, os, socket, struct, subprocess, sys, time

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

KEY, SECRET = "GK" + "1" * 24, "2" * 64
PORTS = []


def free_port():
    while True:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            if listener.getsockname()[1] < 55000:  # SeaweedFS also uses the port that is 10000 higher
                return listener.getsockname()[1]


def run(*command, **options):
    return subprocess.run(command, check=True, capture_output=True, text=True, **options).stdout


@contextlib.contextmanager
def serving(kind, folder, new=True, safe=False):
    """Start one server with its data in `folder`; yield a client for its bucket "docs". The server is killed at the end."""
    if new:
        PORTS[:] = [free_port() for _ in range(4)]
    port, second, third, fourth = PORTS
    env = dict(os.environ, MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off",
               AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET, **({"MINIO_FS_OSYNC": "on"} if safe else {}))
    garage = ["garage", "-c", "garage.toml"]
    with open("garage.toml", "w") as file:
        file.write(f'metadata_dir = "{folder}/meta"\ndata_dir = "{folder}/data"\nreplication_factor = 1\n'
                   + "metadata_fsync = true\ndata_fsync = true\n" * safe
                   + f'rpc_bind_addr = "127.0.0.1:{second}"\nrpc_public_addr = "127.0.0.1:{second}"\nrpc_secret = "{"3" * 64}"\n'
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
                if new and kind == "garage":
                    run(*garage, "layout", "assign", "-z", "a", "-c", "1G", run(*garage, "node", "id", "-q").partition("@")[0])
                    run(*garage, "layout", "apply", "--version", "1")
                    run(*garage, "key", "import", "--yes", KEY, SECRET)
                    run(*garage, "key", "allow", "--create-bucket", KEY)
                if new:
                    s3.create_bucket(Bucket="docs")
                s3.list_objects_v2(Bucket="docs")
                break
        else:
            sys.exit(f"{kind} did not start")
        if new and safe and kind == "seaweedfs":
            run("weed", "shell", f"-master=127.0.0.1:{second}", input="fs.configure -locationPrefix=/buckets/ -fsync -apply\n")
        yield s3
    finally:
        server.kill()
        server.wait()


def survivors(s3):
    return {listed["Key"] for listed in s3.list_objects_v2(Bucket="docs").get("Contents", [])}


run("ip", "link", "set", "lo", "up")
os.mkdir("disk")
disk, kept = os.path.abspath("disk"), {}
for kind in ("minio", "garage", "seaweedfs"):
    for safe in (False, True):
        run("truncate", "-s", "8G", "image")
        run("mkfs.ext4", "-q", "image")
        run("mount", "-o", "loop,commit=300", "image", disk)
        with serving(kind, disk, safe=safe) as s3:
            s3.put_object(Bucket="docs", Key="synced", Body=b"on disk for certain")
            run("sync", "-f", disk)
            for number in range(20):
                s3.put_object(Bucket="docs", Key=f"k{number}", Body=bytes(1000))
            descriptor = os.open(disk, os.O_RDONLY)
            fcntl.ioctl(descriptor, 0x8004587D, struct.pack("I", 2))  # EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH
            os.close(descriptor)
        run("umount", disk)
        run("mount", "-o", "loop", "image", disk)
        with serving(kind, disk, new=False, safe=safe) as s3:
            found = survivors(s3)
        run("umount", disk)
        os.unlink("image")
        assert "synced" in found
        kept[kind, safe] = len(found) - 1
        print(f"{kind}, {'with its option for fsync' if safe else 'defaults'}: kept {kept[kind, safe]} of 20")
sys.exit([count == 20 for count in kept.values()] != [False, True, False, True, False, False])
PY
