"""Programs on this machine that work with nodes: programs beside a process, fault agents, and clients of systems that
are not laila.

A topology's `[client]` names such a client (docs/lab-clients.md describes its requests and answers); it runs in the
node's container or here. A client on this machine ends when its node is killed or stopped, like a client beside the
node, because a restarted node may have another address. It gets the node in its arguments and in LAB_NODE, LAB_NUMBER
and LAB_ADDRESS.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from laila.common.line_channel import LineChannel, LocalProgram
from laila.errors import BadConfig
from laila.lab import supervisor
from laila.lab.topology import ClientSpec

FILES_DIR = "/tmp/laila-lab"  # noqa: S108  inside a container
LOOPBACK = "127.0.0.1"


def read_files(spec: ClientSpec) -> dict[str, bytes]:
    """The contents of the client's files, by plain name. Raises BadConfig when a file cannot be read, and when two have
    the same name.
    """
    found: dict[str, bytes] = {}
    for file in spec.files:
        path = Path(spec.directory) / file
        if path.name in found:
            raise BadConfig(f"two of the client's files are named {path.name}")
        try:
            found[path.name] = path.read_bytes()
        except OSError as error:
            raise BadConfig(f"the client's file {path} cannot be read: {error.strerror}") from error
    return found


def client_call(
    spec: ClientSpec, node: str, number: int, address: str, files: str
) -> tuple[list[str], dict[str, str]]:
    """The client's arguments, with their placeholders replaced (other braces stay as they are), and its environment."""
    known = {"node": node, "number": str(number), "address": address, "files": files}
    words = list(spec.argv)
    for name, value in known.items():
        words = [word.replace(f"{{{name}}}", value) for word in words]
    return words, {f"LAB_{name.upper()}": known[name] for name in ("node", "number", "address")}


class LocalPrograms:
    """Clients on this machine that work with the nodes of a run. The run's id is in their environment, where `laila lab
    gc` finds it.
    """

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._open: dict[str, list[LocalProgram]] = {}

    def open(
        self, node: str, argv: Sequence[str], environment: Mapping[str, str], directory: str = ""
    ) -> LineChannel:
        more = {supervisor.RUN: self._run_id, "PYTHONUNBUFFERED": "1"}
        program = LocalProgram(argv, {**os.environ, **environment, **more}, directory)
        alive = [one for one in self._open.get(node, []) if one.process.poll() is None]
        self._open[node] = [*alive, program]
        return LineChannel(program)

    def end(self, node: str) -> None:
        """SIGKILL all that work on this node."""
        for program in self._open.pop(node, []):
            program.end()

    def end_all(self) -> None:
        for node in list(self._open):
            self.end(node)
