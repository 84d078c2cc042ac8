"""The state of one run on a file server: its machines (machine.sh), their programs, and the faults between them."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.client_connection import OperationResult, RemoteClient
from laila.lab.faults import fault_journal
from laila.lab.faults.base import FaultRecord
from laila.lab.report.result import Summary
from laila.lab.run.client_programs import ProgramKey
from laila.lab.run.session import SystemSession
from laila.lab.run.steps import StepContext
from laila.promises.commands import command
from laila.promises.summary import summarize
from laila.system.runtime.concurrency import wait_until
from laila.trust.secret import new_secret

MACHINE = Path(__file__).with_name("machine.sh")
SERVER = "server"
VOLUME = "machines"
LEASE = 10.0
"""Seconds after which the server gives away the locks of a silent client, as set in machine.sh."""


@dataclass(frozen=True, slots=True)
class ServerKind:
    """A file server, and what it needs from this machine."""

    title: str
    modules: tuple[str, ...]
    """File systems of the kernel."""
    programs: tuple[str, ...]
    packages: str
    """The Debian packages of the programs."""
    has_lease: bool = True
    """Whether a client that is cut off loses its locks. Otherwise only a restart of the server frees them."""
    options: str = "default mount options"


_NFS = ("nfs", "nfsd"), ("mount.nfs", "rpc.nfsd", "rpcbind"), "nfs-kernel-server"
SERVER_KINDS = {
    "nfs": ServerKind("NFSv4.2", *_NFS),
    "nfs3": ServerKind("NFSv3", *_NFS, has_lease=False),
    "smb": ServerKind(
        "SMB 3", ("cifs",), ("mount.cifs", "smbd"), "samba cifs-utils", options="the mount option nolease"
    ),
    "ganesha": ServerKind(
        "NFSv4.2 from NFS-Ganesha", ("nfs",), ("mount.nfs", "ganesha.nfsd"), "nfs-ganesha nfs-ganesha-vfs"
    ),
}


class FileServerSession(SystemSession):
    """The machines of one run. Each client has one program for its lists."""

    def __init__(self, context: StepContext, kind: str) -> None:
        super().__init__(context.driver, context.thresholds)
        self.context = context
        self.kind = kind
        self.clients = tuple(name for name in context.names if name != SERVER)
        self.findings: dict[str, Any] = {}
        """What the steps have measured, as JSON for the report."""
        self._secret = new_secret()

    # -- called by the lab

    def wait_ready(self, node: str) -> None:
        def is_ready() -> bool:
            for needed in (SERVER, node):
                if not self.context.is_running(needed):
                    last = self.driver.logs(needed).decode("utf-8", "replace").strip().rpartition("\n")[2]
                    raise LabError(f"{needed} could not be set up: {last or 'it printed nothing'}")
            return (self._directory / f"{node}.ready").exists()

        wait_until(is_ready, self.thresholds.ready_within, interval=0.2, what=f"{node} to be ready")

    def open_program(self, key: ProgramKey) -> RemoteClient:
        state = Path(self.driver.files.state_path(key.node))
        secret = state / "secret"
        secret.touch(0o600)
        secret.write_text(self._secret)
        argv = command(
            key.kind, directory=f"{self.mount}/lists", lock_timeout=f"{self.thresholds.op_timeout:g}"
        )
        settings = f"LAILA_STATE_DIR={state}", f"LAILA_SECRET_FILE={secret}"
        return RemoteClient(
            self.driver.open(key.node, ["env", *settings, *self.on(key.node, argv)]), key.node
        )

    def summary(self) -> Summary:
        tiles = summarize(self.findings, (), (), judged=False).tiles
        kind = SERVER_KINDS[self.kind]
        sentence = (
            f"{len(self.clients)} clients share {kind.title} with {kind.options}: nothing acknowledged was lost, and "
            "no late write took effect."
        )
        return Summary(sentence, tiles, dict(self.findings))

    # -- called by steps

    @property
    def _directory(self) -> Path:
        return Path(self.driver.files.volume_path(SERVER, VOLUME))

    @property
    def mount(self) -> str:
        """The mount point on each client."""
        return str(self._directory / "mount")

    def on(self, client: str, argv: list[str]) -> list[str]:
        """Return the command line that runs a `laila` command on a client."""
        return self._machine("enter", _number(client), sys.executable, "-m", "laila.cli.main", *argv[1:])

    def op(self, client: str, op: str, **fields: Any) -> OperationResult:
        """Run one operation with the client's program, and add it to the history."""
        program = self.programs.at(client, "lists")
        outcome = program.client.call(op, timeout=self.thresholds.op_timeout, **fields)
        details = {"name": fields["key"]} if "key" in fields else {}
        self.context.history.op(
            op, outcome, client=program.name, at=client, phase=self.context.step, **details
        )
        return outcome

    def must(self, client: str, op: str, **fields: Any) -> dict[str, Any]:
        """Return the result of an operation that must succeed; the step fails if it does not."""
        outcome = self.op(client, op, **fields)
        if not outcome.ok:
            self.context.fail(f"{op} on {client} failed: {outcome}")
        return outcome.result

    @contextlib.contextmanager
    def partition(self, client: str) -> Iterator[FaultRecord]:
        """Cut a client off from the server. The caller writes the proof into the record."""
        with self._fault("isolate", client, {SERVER: self._machine("heal", _number(client))}) as record:
            self._run("cut", _number(client))
            yield record

    def restart_server(self) -> None:
        """Restart the server, and wait for the end of its grace period."""
        with self._fault("restart", SERVER) as record:
            self._run("restart", self.kind)
            record.proof = "the server's threads and daemons were killed, and new ones listen"

    def kill_program(self, client: str, proof: str) -> None:
        with self._fault("kill-holder", client) as record:
            program = self.programs.at(client, "lists")
            os.kill(program.pid, signal.SIGKILL)
            self.programs.dismiss(program)
            record.proof = proof

    @contextlib.contextmanager
    def _fault(self, kind: str, node: str, undo: dict[str, list[str]] | None = None) -> Iterator[FaultRecord]:
        self.context.set_status(f"{kind} {node}")
        began = time.monotonic()
        record = FaultRecord(f"{kind}@{node}", kind, (node,), injecting=began, injected=began)
        try:
            with fault_journal.scripted(self.driver, kind, node, undo):
                yield record
        finally:
            self.context.trial.faults.append(record.to_dict(self.context.history.began))

    def _machine(self, action: str, *arguments: str) -> list[str]:
        return ["bash", str(MACHINE), action, str(self._directory), *arguments]

    def _run(self, action: str, argument: str) -> None:
        output = self.driver.exec(
            SERVER, self._machine(action, argument), timeout=self.thresholds.ready_within
        )
        if output.code:
            raise LabError(f"the action {action!r} failed on the server: {output}")


def _number(client: str) -> str:
    return client.removeprefix("client")
