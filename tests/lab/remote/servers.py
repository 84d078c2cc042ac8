"""MySQL and MongoDB from conda-forge, and MariaDB from Debian."""

from __future__ import annotations

import shutil
import socket
import subprocess

import pymongo

from tests.locks.servers import Server
from tests.support.conda_forge import conda_program


class _Listening(Server):
    def answers(self) -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", self.port))


class MariaDbServer(_Listening):
    """It has the database `shop`, and the user `app` with the password `sesame`."""

    package = "mariadb-server-core"

    @classmethod
    def program(cls) -> str | None:
        return shutil.which("mariadbd", path="/usr/sbin")

    def options(self) -> list[str]:
        return [
            "--no-defaults",
            f"--datadir={self.folder}/data",
            "--user=root",
            "--innodb-flush-log-at-trx-commit=0",
        ]

    def initialize(self) -> list[str]:
        return ["mariadb-install-db", *self.options(), "--skip-test-db", "--innodb-log-file-size=4M"]

    def command(self) -> list[str]:
        subprocess.run(self.initialize(), check=True, capture_output=True, timeout=120)
        (script := self.folder / "start.sql").write_text(
            "CREATE DATABASE shop;\nCREATE USER app IDENTIFIED BY 'sesame';\nGRANT ALL ON *.* TO app;\n"
        )
        addresses = ["--bind-address=127.0.0.1", f"--port={self.port}", f"--socket={self.folder}/socket"]
        return [
            str(self.program()),
            *self.options(),
            *addresses,
            f"--init-file={script}",
            "--skip-name-resolve",
        ]


class MySqlServer(MariaDbServer):
    """It offers TLS, with `data/server-cert.pem` and `data/server-key.pem`."""

    package = "mysql-server"

    @classmethod
    def program(cls) -> str | None:
        return conda_program("mysql", cls.package, "mysqld")

    def options(self) -> list[str]:
        return [*super().options(), "--mysqlx=OFF", "--skip-log-bin"]

    def initialize(self) -> list[str]:
        return [str(self.program()), *self.options(), "--initialize-insecure"]


class MongoDbServer(_Listening):
    """A replica set of one member, since transactions and retryable writes need one."""

    package = "mongodb"

    @classmethod
    def program(cls) -> str | None:
        return conda_program("mongodb", cls.package, "mongod")

    def command(self) -> list[str]:
        options = ["--replSet=one", "--nounixsocket", "--wiredTigerCacheSizeGB=0.25", "--oplogSize=10"]
        return [str(self.program()), f"--dbpath={self.folder}", f"--port={self.port}", *options]

    def answers(self) -> bool:
        if not super().answers():
            return False
        with pymongo.MongoClient("127.0.0.1", self.port, directConnection=True) as client:
            if (hello := client.admin.command("hello")).get("isreplicaset"):
                client.admin.command("replSetInitiate")
            return hello["isWritablePrimary"]
