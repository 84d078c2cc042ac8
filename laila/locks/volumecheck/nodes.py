"""Links to the nodes of a check: a process that reads and writes lines, or a laila node over peering.

`parse` reads the arguments of `--with`; `NodeLinks.open` connects to a node. The coordinator uses nodes through
NodeLink only.
"""

from __future__ import annotations

import abc
import json
import os
import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from laila.errors import (
    BadConfig,
    BadValue,
    DeadlineExceeded,
    Denied,
    LabError,
    LailaError,
    PeerLost,
    ProtocolError,
    RemoteError,
    StorageError,
)
from laila.system import ssh
from laila.system.closable import Closable
from laila.system.host_port import split_address
from laila.system.line_channel import JsonLineClient, LineChannel, LocalProgram
from laila.trust.keyring import Secret

if TYPE_CHECKING:
    from laila.peering.peer import Peer
    from laila.peering.policy import Policy

PROBE = ("laila", "volume", "probe")
LOCAL = (sys.executable, "-m", "laila.cli.main", "volume", "probe")
SERVICE = "volume"
EXAMPLE = "docker:CONTAINER, ssh:HOST, exec:COMMAND, local or HOST:PORT"
EXIT_TIMEOUT = 5.0
"""Seconds that an agent has to exit after its input ended."""
_MAX_STDERR = 4096
"""Characters of an agent's stderr that a message may quote."""


def step_error(kind: str, message: str, reason: str = "") -> LailaError:
    """Return the error of a step, from the name of its class."""
    if kind == "StorageError":
        return StorageError(message, reason=reason)
    known = {"BadValue": BadValue, "Denied": Denied}
    return known[kind](message) if kind in known else RemoteError(f"{kind}: {message}", kind=kind)


class NodeLink(Closable):
    """A node that runs steps. `path` is the volume's path on that node, or None if it is the same as on the others."""

    name: str
    path: str | None = None

    @abc.abstractmethod
    def ask(self, step: dict[str, Any], timeout: float) -> dict[str, Any]:
        """Return the answer to one step.

        Raises DeadlineExceeded, LinkError (the node is gone, or its answer is invalid), or the error of the step:
        StorageError, BadValue, Denied, RemoteError.
        """

    def close(self) -> None:  # some links need no closing
        """Close the link. The node then ends its part of a check by itself."""


class AgentNode(NodeLink):
    """A process with the protocol of `laila volume probe`, here or at the other end of docker, kubectl or ssh.

    It runs in a session of its own, so that Ctrl-C reaches only the coordinator, which then shuts it down cleanly.
    With `host`, it runs there over SSH. Raises BadConfig when the program cannot be started, and Unreachable.
    """

    def __init__(
        self, argv: Sequence[str] = LOCAL, *, name: str = "", path: str | None = None, host: str = ""
    ) -> None:
        self.name = name or argv[0]
        self.path = path
        try:
            self._program = ssh.start(host, shlex.join(argv)) if host else LocalProgram(argv, os.environ)
        except LabError as error:
            raise BadConfig(f"{self.name}: {error}; is it installed?") from error
        self._channel = LineChannel(self._program)
        self._client = JsonLineClient(self._channel, self.name, self._parse)

    def ask(self, step: dict[str, Any], timeout: float) -> dict[str, Any]:
        try:
            answer = self._client.exchange({"step": step}, timeout)
        except TimeoutError:
            raise DeadlineExceeded(
                f"{self.name} did not answer the step {step.get('do')!r} within {timeout:g} s{self.stderr_tail()}"
            ) from None
        except PeerLost as gone:
            self._client.close(EXIT_TIMEOUT)  # waits for its exit code and for the rest of its stderr
            ended = f"exited with code {self._program.code()}"
            raise PeerLost(f"the program of {self.name} {ended}{self.stderr_tail()}") from gone
        if answer["ok"] is True and isinstance(answer.get("result"), dict):
            return dict(answer["result"])
        error = answer.get("error")
        if not isinstance(error, dict) or not isinstance(error.get("message"), str):
            raise ProtocolError(
                f"{self.name} returned neither a result nor an error; does it run a different version of laila?"
            )
        raise step_error(str(error.get("code")), error["message"], str(error.get("reason", "")))

    def _parse(self, line: bytes) -> dict[str, Any]:
        with suppress(ValueError, RecursionError):
            answer = json.loads(line)
            if isinstance(answer, dict) and "ok" in answer:
                return answer
        excerpt = (line + b"\n")[:100].decode("utf-8", "replace")
        raise ProtocolError(
            f"{self.name} answered {excerpt!r}, which is not a response from `laila volume probe`; "
            f"is it running that command?{self.stderr_tail()}"
        )

    def stderr_tail(self) -> str:
        """Return the last lines of the process's stderr, in parentheses, for messages."""
        lines = self._channel.stderr()[-_MAX_STDERR:].strip().splitlines()
        return f" (stderr: {' / '.join(lines[-3:])})" if lines else ""

    def close(self) -> None:
        self._client.close(EXIT_TIMEOUT)
        self._program.end_children()


class PeerNode(NodeLink):
    """A laila node that offers the service "volume"; `peer` needs the method `ask`, as proxies of peers have."""

    def __init__(self, peer: Peer, *, name: str = "", path: str | None = None) -> None:
        self.name = name or peer.name
        self.path = path
        self._peer = peer

    def ask(self, step: dict[str, Any], timeout: float) -> dict[str, Any]:
        return self._peer.ask(SERVICE, step, timeout=timeout)


@dataclass(frozen=True, slots=True)
class ParticipantSpec:
    """A node as specified on the command line.

    `text` is its display name. `argv` is the command that starts an agent on the node, or empty for a peer at the
    address `text`. `path` is the volume's path on that node, or None if it is the same as on the others.
    `host` is where the command runs over SSH, or empty for this machine.
    """

    text: str
    argv: tuple[str, ...]
    path: str | None = None
    host: str = ""

    @classmethod
    def parse(cls, text: str) -> ParticipantSpec:
        """Parse `docker:NAME`, `ssh:HOST`, `exec:COMMAND`, `local` or `HOST:PORT`. Raises BadConfig.

        Append `=/PATH` if the node uses a different path. After exec:COMMAND it must be a separate word.
        """
        if text.startswith("exec:"):
            return cls._parse_command(text)
        node, equals, rest = text.partition("=/")
        path = f"/{rest}" if equals else None
        kind, _, target = node.partition(":")
        if node == "local":
            return cls(node, LOCAL, path)
        if target and not target.startswith("-"):
            if kind == "docker":
                return cls(node, ("docker", "exec", "-i", target, *PROBE), path)
            if kind == "ssh":
                return cls(node, PROBE, path, target)
        with suppress(BadConfig):
            if kind not in ("docker", "ssh") and split_address(node):
                return cls(node, (), path)
        raise BadConfig(
            f"--with {text!r} is not a node; use {EXAMPLE}, followed by =/PATH if its path differs"
        )

    @classmethod
    def _parse_command(cls, text: str) -> ParticipantSpec:
        """Parse the command after `exec:`, and the path that follows it."""
        try:
            argv = shlex.split(text.removeprefix("exec:"))
        except ValueError as error:
            raise BadConfig(f"--with {text!r} cannot be parsed as a command: {error}") from error
        path = argv.pop()[1:] if argv and argv[-1].startswith("=/") else None
        if not argv:
            example = "exec:'kubectl exec -i pod -- laila volume probe'"
            raise BadConfig(f"--with {text!r} names no command; write it like {example}")
        return cls(text, tuple(argv), path)


def parse(texts: Sequence[str]) -> tuple[ParticipantSpec, ...]:
    """Parse the values of all `--with` options. Raises BadConfig.

    A value may list several nodes separated by commas, except after `exec:`.
    """
    participants: list[ParticipantSpec] = []
    for text in texts:
        if text.startswith("exec:"):
            participants.append(ParticipantSpec.parse(text))
        else:
            participants.extend(
                ParticipantSpec.parse(item.strip()) for item in text.split(",") if item.strip()
            )
    return tuple(participants)


class NodeLinks(ExitStack):
    """The links to all nodes of a check, closed together.

    Links over peering share one policy and one secret. The functions that return them are called only when needed.
    """

    def __init__(self, secret: Callable[[], Secret], new_policy: Callable[[], Policy]) -> None:
        super().__init__()
        self._secret = secret
        self._new_policy = new_policy
        self._names: list[str] = []
        self._policy: Policy | None = None

    def open(self, spec: ParticipantSpec) -> NodeLink:
        """Connect to the node. Raises BadConfig, LinkError, AuthenticationFailed."""
        name = unique_name(spec.text, self._names)
        if spec.argv:
            link: NodeLink = AgentNode(spec.argv, name=name, path=spec.path, host=spec.host)
        else:
            link = PeerNode(self._dial(spec.text), name=name, path=spec.path)
        self._names.append(name)
        return self.enter_context(link)

    def _dial(self, address: str) -> Peer:
        secret = self._secret()
        if self._policy is None:
            self._policy = self._new_policy()
            self.callback(self._policy.close)
        number = self._policy.communication.add_tcpip_peer(*split_address(address), secret)
        return self._policy.communication.peers[number]


def unique_name(name: str, others: Iterable[str]) -> str:
    """Return the name, with a number appended if it is not unique."""
    same = sum(other.partition(" #")[0] == name for other in others)
    return f"{name} #{same + 1}" if same else name
