"""SeaweedFS from conda-forge: a real S3 server which, unlike moto's, handles requests concurrently."""

from __future__ import annotations

import atexit
import contextlib
import os
from pathlib import Path
from typing import Any

from tests.locks.servers import PASSWORD, Server, started
from tests.support.conda_forge import conda_program
from tests.support.ports import free_port
from tests.support.session_resources import for_the_session

BUCKET = "pools"
ACCESS_KEY = "tester"


class SeaweedServer(Server):
    """A master, a volume server, a filer and the S3 gateway in one process, which uses only the loopback interface."""

    package = "seaweedfs"

    def __init__(self) -> None:
        super().__init__()
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self.ports = {"s3.port": self.port, "s3.port.grpc": free_port(), "s3.port.iceberg": 0}
        for part in ("master", "volume", "filer"):
            self.ports |= {f"{part}.port": free_port(), f"{part}.port.grpc": free_port()}

    @classmethod
    def program(cls) -> str | None:
        return conda_program("seaweedfs", "seaweedfs=4.18", "weed")

    @property
    def url(self) -> str:
        return f"s3://{ACCESS_KEY}:{PASSWORD}@{BUCKET}/some/prefix?endpoint={self.endpoint}"

    def command(self) -> list[str]:
        return [
            str(self.program()),
            "-logtostderr",
            "server",
            "-s3",
            f"-dir={self.folder}",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-master.peers=none",  # a single master needs no election
            "-master.volumeSizeLimitMB=1000",
            "-volume.max=30",
            *(f"-{part}.localSocket={self.folder / part}.sock" for part in ("filer", "s3")),
            *(f"-{option}={port}" for option, port in self.ports.items()),
        ]

    def credentials(self) -> dict[str, Any]:
        return {"env": {**os.environ, "AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": PASSWORD}}

    def close(self) -> None:
        super().close()
        for option, port in self.ports.items():
            part = option.partition(".")[0]
            Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)  # noqa: S108  # not configurable

    def answers(self) -> bool:
        """Create the bucket and store two objects: a new server takes one, and then none until it is 15 s old."""
        import boto3
        from botocore.config import Config
        from botocore.exceptions import BotoCoreError, ClientError

        client = boto3.client(
            "s3",
            "us-east-1",
            endpoint_url=self.endpoint,
            aws_access_key_id=ACCESS_KEY,
            aws_secret_access_key=PASSWORD,
            config=Config(retries={"total_max_attempts": 1}, proxies={}),
        )
        with contextlib.closing(client), contextlib.suppress(BotoCoreError, ClientError):
            if not client.list_buckets()["Buckets"]:
                client.create_bucket(Bucket=BUCKET)
            for key in ("first", "second"):
                client.put_object(Bucket=BUCKET, Key=key, Body=b"ready")
            return True
        return False


class RacySeaweedServer(SeaweedServer):
    """The release that checks a condition only before an upload."""

    @classmethod
    def program(cls) -> str | None:
        return conda_program("seaweedfs-racy", "seaweedfs=4.09", "weed")


@for_the_session
def shared_seaweed() -> SeaweedServer:
    """Return the one server of the group `seaweedfs`."""
    server: SeaweedServer = started(SeaweedServer)
    atexit.register(server.close)
    return server
