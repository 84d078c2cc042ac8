"""The ledger application as plain processes, and its workload."""

import socket
from pathlib import Path

from laila.testing import RuleBasedWorkload, at_end, operation, unique

APP = Path(__file__).with_name("ledger_project") / "app.py"
PORT = 9000


def write_topology(directory: Path, *, dedupe: bool, gateway: str = "", more: str = "") -> str:
    """Write `ledger.toml`, and return its path. `gateway` is one more argument for that node."""
    text = f'workloads = ["{__file__}:Ledger"]\nkeep_alive = ["store"]\nduration = 0.2\n{more}\n'
    for name, options in (
        ("store", ["dedupe"] * dedupe),
        ("gateway", ["{address:store}", *gateway.split()]),
    ):
        command = ["{python}", "-IS", "{files}/app.py", "{host}", "{port}", name, *options]
        text += (
            f'[[nodes]]\nname = "{name}"\ncommand = {command}\nports = {{api = {PORT}}}\nfiles = ["{APP}"]\n'
        )
    (directory / "ledger.toml").write_text(text)
    return str(directory / "ledger.toml")


def exchange(connection: socket.socket, line: str) -> str:
    connection.sendall(f"{line}\n".encode())
    with connection.makefile() as replies:
        if not (reply := replies.readline()).endswith("\n"):
            raise ConnectionError(f"closed after {reply!r}")
    return reply.strip()


def connect(address: str) -> socket.socket:
    return socket.create_connection(address.rsplit(":", 1), 8)


def ask(address: str, line: str) -> str:
    with connect(address) as connection:
        return exchange(connection, line)


class Ledger(RuleBasedWorkload):
    pause = 0.02

    @operation(entry=unique)
    def book(self, entry):
        ask(self.nodes["gateway"].address(PORT), f"BOOK {entry}")

    @at_end
    def booked_once(self):
        entries = ask(self.nodes["store"].address(PORT), f"LIST {self.key}").split()
        twice = {entry for entry in entries if entries.count(entry) > 1}
        assert not twice, f"booked twice: {twice}"
