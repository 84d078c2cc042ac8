"""The nodes of one check as its coordinator sees them: requests to one or to all, and the offsets of their clocks.

A node's clock is known up to half of the shortest round trip; times of two nodes are compared only beyond that.
Processes of one kernel share its clock, so theirs are exact. A node that fails ends the current trial with NodeFailed;
its `gone` says whether the node is lost for the rest of the check. A node with another version of laila may know other
steps, or do them in another way; the check ends then, because its results would prove nothing about the volume.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from laila.errors import BadValue, DeadlineExceeded, LailaError, LinkError, ProtocolError
from laila.locks.volumecheck.nodes import NodeLink, unique_name
from laila.locks.volumecheck.steps import MAX_START, MAX_WAIT, boot_id
from laila.system.files.mounts import Mount
from laila.system.tables import build

STEP_GRACE = 15.0
"""Seconds beyond its own limit that a step may take on a slow volume; after that its node counts as hung."""
RACE_LEAD_TIME = 0.1
"""Seconds between the request for a race and its start, in addition to the network delay."""
_PINGS = 5
_MAX_NAME_LENGTH = 24

Progress = Callable[[str], None]


class NodeFailed(Exception):
    """A step failed on a node. `gone`: the node will not answer any more. `incompatible`: it does not know the step."""

    def __init__(self, name: str, error: LailaError) -> None:
        self.incompatible = isinstance(error, BadValue) and str(error).startswith("`do` must be one of")
        text = f"{error}; does it run the same version of laila?" if self.incompatible else str(error)
        named = text.startswith((f"{name} ", f"the program of {name} "))
        super().__init__(text if named else f"{name}: {text}")
        self.gone = isinstance(error, LinkError | DeadlineExceeded)


class StepAnswer(dict[str, Any]):
    """A node's answer to a step. A missing field raises NodeFailed."""

    def __init__(self, name: str, fields: Mapping[str, Any]) -> None:
        super().__init__(fields)
        self._name = name

    def __missing__(self, field: str) -> Any:
        raise NodeFailed(
            self._name,
            ProtocolError(f"its answer has no field {field!r}; does it run the same version of laila?"),
        )


@dataclass(slots=True, eq=False)
class Participant:
    """A node that takes part. `offset`: its monotonic clock minus the coordinator's, known up to `uncertainty`."""

    link: NodeLink
    name: str
    path: str
    mount: Mount
    process: tuple[str, str, int]
    """The id of the kernel's boot, the pid namespace, and the pid."""
    host: str
    device: int = 0
    offset: float = 0.0
    uncertainty: float = 0.0

    def __str__(self) -> str:
        return self.name


Request = tuple[Participant, str, Mapping[str, Any]]
"""A node, the name of a step, and its arguments."""


class Participants:
    """The nodes of a check. Call `connect` first; `clean_up` removes the files of the check, even after a failure."""

    def __init__(self, links: Sequence[NodeLink], path: str, progress: Progress, grace: float) -> None:
        self.links = tuple(links)
        self.members: list[Participant] = []
        self.progress = progress
        self._gone: set[NodeLink] = set()
        self._path = path
        self._probe = secrets.token_hex(8)
        self._grace = grace

    @property
    def pairs(self) -> list[tuple[Participant, Participant]]:
        """Pair each member with the next, and the last with the first, so that each appears once on either side."""
        return list(zip(self.members, [*self.members[1:], self.members[0]], strict=True))

    @property
    def kernels(self) -> int:
        return len({member.process[0] for member in self.members})

    @property
    def clients(self) -> int:
        """The number of separate clients of the volume: each is a mount of a kernel."""
        return len({(member.process[0], member.device) for member in self.members})

    def others(self, member: Participant) -> list[Participant]:
        return [other for other in self.members if other is not member]

    # ---- begin and end ----

    def connect(self) -> None:
        """Begin the check on all nodes. Raises NodeFailed, and BadValue when two nodes are the same process."""
        for link in self.links:
            self._join(link)
        for member in self.members:
            self.synchronize(member)

    def _join(self, link: NodeLink) -> None:
        path = link.path or self._path
        hello = self._send(link, {"do": "hello"}, self._grace)
        process = (str(hello["boot"]), str(hello["space"]), int(hello["pid"]))
        for member in self.members:
            if member.process == process:
                raise BadValue(
                    f"{link.name} and {member.name} are the same process; name two different nodes"
                )
        begun = self._send(link, {"do": "begin", "path": path, "probe": self._probe}, self._grace)
        mount = build(Mount, begun["mount"], "its answer", others=True, defaults=False)
        host = str(hello["host"])
        device = int(begun["device"])
        # the short name for evidence: a whole command would make the text hard to read
        short = link.name if len(link.name) <= _MAX_NAME_LENGTH else host
        name = unique_name(short, [member.name for member in self.members])
        self.members.append(Participant(link, name, path, mount, process, host, device))

    def synchronize(self, member: Participant) -> None:
        """Measure the member's clock again. Raises NodeFailed."""
        samples = []
        for _ in range(_PINGS):
            before = time.monotonic()
            remote = float(self.ask(member, "time")["monotonic"])
            after = time.monotonic()
            samples.append(((after - before) / 2, remote - (before + after) / 2))
        uncertainty, offset = min(samples)
        if member.process[0] == boot_id() and abs(offset) <= uncertainty:
            offset = 0.0
            uncertainty = 0.0
        member.offset = offset
        member.uncertainty = uncertainty

    def clean_up(self) -> list[str]:
        """Release the locks on all nodes, then remove the directory. Return a message for each failure."""
        problems: dict[NodeLink, str] = {}
        for step, bound in (("end", MAX_WAIT + self._grace), ("remove", self._grace)):
            for link in self.links:
                if link not in problems and link not in self._gone:
                    try:
                        link.ask({"do": step}, bound)
                    except LailaError as error:
                        problems[link] = str(error)
        began = [member.link for member in self.members]
        left = f"may have left {self._path}/.laila/probe-{self._probe}"
        if began and all(link in problems or link in self._gone for link in began):
            return [f"the check {left}: no node was available to remove it"]
        return [f"{link.name} {left}: {problems[link]}" for link in began if link in problems]

    # ---- requests ----

    def ask(self, member: Participant, do: str, **arguments: Any) -> StepAnswer:
        """Return the answer to one step. Raises NodeFailed."""
        bound = sum(float(arguments.get(name, 0)) for name in ("wait", "seconds")) + MAX_START
        return self._send(member.link, {"do": do, **arguments}, self._grace + bound)

    def ask_all(self, steps: Sequence[Request], seconds: float = 0.0) -> list[StepAnswer]:
        """Return the answers to several steps, sent at the same time. Raises NodeFailed once all have answered.

        If `seconds` is given, the steps start simultaneously on all nodes and run for that long.
        """
        if seconds:
            lead = RACE_LEAD_TIME + min(4 * max(member.uncertainty for member, _, _ in steps), MAX_START / 2)
            start = time.monotonic() + lead
            steps = [
                (member, do, {**arguments, "start": start + member.offset, "seconds": seconds})
                for member, do, arguments in steps
            ]
        with ThreadPoolExecutor(len(steps) or 1, thread_name_prefix="volume check") as pool:
            waiting = [pool.submit(self.ask, member, do, **arguments) for member, do, arguments in steps]
        return [future.result() for future in waiting]

    def _send(self, link: NodeLink, step: dict[str, Any], timeout: float) -> StepAnswer:
        try:
            return StepAnswer(link.name, link.ask(step, timeout))
        except LailaError as error:
            failure = NodeFailed(link.name, error)
            if failure.gone:
                self._gone.add(link)
            raise failure from error
