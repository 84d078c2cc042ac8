"""What stands between clients and their servers: PgBouncer, pgpool-II with a standby, and an address that moves."""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import socket
import socketserver
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from tests.locks.servers import PASSWORD, WAIT_TIMEOUT, DurablePostgresServer, PostgresServer
from tests.support.ports import free_port


class Standby(DurablePostgresServer):
    """A copy of the primary that never catches up, so every read from it is recognizably stale."""

    def __init__(self, primary: PostgresServer) -> None:
        super().__init__()
        self.primary = primary

    def initialize(self) -> None:
        _give_folder(self)
        program = Path(self.program() or "postgres").with_name("pg_basebackup")
        subprocess.run(
            [program, "-d", self.primary.url, "-D", "data", "--checkpoint=fast", "--no-sync"],
            check=True, cwd=self.folder, capture_output=True, timeout=WAIT_TIMEOUT, **self.credentials(),
        )  # fmt: skip
        (self.folder / "data" / "standby.signal").touch()


class PgBouncer(PostgresServer):
    """PgBouncer in front of a server; `settings` are those of its section [pgbouncer]."""

    package = "pgbouncer"
    crash = signal.SIGKILL

    def __init__(
        self, server: PostgresServer, databases: Sequence[str] = ("*",), **settings: str | int
    ) -> None:
        super().__init__()
        self.databases = databases
        self.server, self.settings = server, settings

    @classmethod
    def program(cls) -> str | None:
        return shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")

    def initialize(self) -> None:
        _give_folder(self)
        settings = {
            "listen_addr": "127.0.0.1", "listen_port": self.port, "unix_socket_dir": "", "auth_type": "trust",
            "auth_file": "users", **self.settings,
        }  # fmt: skip
        (self.folder / "users").write_text(f'"laila" "{PASSWORD}"\n')
        (self.folder / "pgbouncer.ini").write_text(
            "[databases]\n"
            + "".join(f"{name} = host=127.0.0.1 port={self.server.port}\n" for name in self.databases)
            + "[pgbouncer]\n"
            + "".join(f"{name} = {value}\n" for name, value in settings.items())
        )

    def command(self) -> list[str]:
        return [self.program() or "pgbouncer", "pgbouncer.ini"]


class Pgpool(PostgresServer):
    """pgpool-II, which sends every statement to the standby that it believes to be a read."""

    package = "pgpool2"

    def __init__(self, standby: Standby, **settings: str) -> None:
        super().__init__()
        self.standby, self.settings = standby, settings

    @classmethod
    def program(cls) -> str | None:
        return shutil.which("pgpool") or shutil.which("/usr/sbin/pgpool")

    def initialize(self) -> None:
        _give_folder(self)
        settings = {
            "backend_clustering_mode": "streaming_replication", "listen_addresses": "127.0.0.1", "port": self.port,
            "pcp_listen_addresses": "127.0.0.1", "pcp_port": free_port(), "socket_dir": self.folder,
            "pcp_socket_dir": self.folder, "logdir": self.folder, "pid_file_name": self.folder / "pid",
            "num_init_children": 8, "load_balance_mode": "on", "sr_check_user": "laila", "sr_check_password": PASSWORD,
            "backend_hostname0": "127.0.0.1", "backend_port0": self.standby.primary.port, "backend_weight0": 0,
            "backend_hostname1": "127.0.0.1", "backend_port1": self.standby.port, "backend_weight1": 1,
            **self.settings,
        }  # fmt: skip
        (self.folder / "pool_passwd").write_text(f"laila:TEXT{PASSWORD}\n")
        (self.folder / "pool_passwd").chmod(0o666)
        (self.folder / "pgpool.conf").write_text(
            "".join(f"{name} = '{value}'\n" for name, value in settings.items())
        )

    def command(self) -> list[str]:
        return [
            self.program() or "pgpool",
            "--dont-detach",
            "--config-file",
            str(self.folder / "pgpool.conf"),
        ]


def _give_folder(server: PostgresServer) -> None:
    if identity := server.credentials():
        os.chown(server.folder, identity["user"], identity["group"])


class MovingAddress(socketserver.ThreadingTCPServer):
    """A port that forwards to the port `target`. As with DNS or a Kubernetes Service, a new target applies only to new
    connections. `pause` is the seconds to wait after each block of at most 64 KiB.
    """

    def __init__(self, target: int, pause: float = 0.0) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.target, self.pause, self.port = target, pause, self.server_address[1]
        self._closing = False
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as server:
            other = {request: server, server: request}
            while not self._closing:
                for source in select.select(list(other), [], [], 0.1)[0]:
                    if not (data := source.recv(64 << 10)):
                        return
                    other[source].sendall(data)
                    time.sleep(self.pause)

    def server_close(self) -> None:
        self._closing = True
        self.shutdown()
        super().server_close()
