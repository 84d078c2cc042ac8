"""Records the changes in a persistent lab while no command runs: exits, restarts, links and roles.

One background process for each lab looks at it every second. It holds a lock for as long as it lives, so a command can
tell that there is none, as after a reboot, and start another. On Kubernetes its port forwards are also the way in for
programs on this machine, which is why it publishes the nodes' addresses.
"""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

from laila.errors import LabError, LailaError
from laila.lab.drivers.run_registry import Run
from laila.lab.drivers.services import Service
from laila.lab.history import ROLE, ROLE_END
from laila.lab.persistent.event_log import Event, EventLog
from laila.lab.persistent.view import LabView, NodeView, Probe, look
from laila.lab.run import persistent_labs
from laila.system.files.durable_files import closing, replace_durably, try_flock
from laila.system.runtime.concurrency import wait_until

INTERVAL = 1.0
"""Seconds between two looks."""
START_TIMEOUT = 30.0
"""Seconds in which a new recorder must have had its first look."""
_ADDRESSES = "addresses.json"
_ALIVE = ("running", "paused")


def run_in_background(run: Run, *argv: str, keep: Sequence[int] = ()) -> None:
    """Start a `laila lab` command that lasts at most as long as a lab, and inherits the descriptors in `keep`."""
    subprocess.run(  # through a shell that exits, so that a server does not collect zombies
        ["/bin/sh", "-c", '"$@" &', "laila-lab", sys.executable, "-P", "-m", "laila.cli.main", "lab", *argv],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={**os.environ, persistent_labs.BACKGROUND: run.run_id},
        pass_fds=keep,
        start_new_session=True,
        check=True,
    )


def ensure_running(run: Run) -> None:
    """Start the recorder of a persistent lab, unless it has one."""
    if run.state != "persistent":
        return
    with _lock_file(run) as lock:
        if try_flock(lock, fcntl.LOCK_EX):
            (run.path / _ADDRESSES).unlink(missing_ok=True)
            run_in_background(run, "record", run.run_id, keep=[lock])


def addresses(run: Run) -> dict[str, dict[str, str]]:
    """Return the `entrances` and the `pages` of the nodes, as the recorder reaches them. Raises LabError."""
    ensure_running(run)
    path = run.path / _ADDRESSES
    if not wait_until(path.exists, START_TIMEOUT):
        raise LabError(
            f"the lab's recorder has not reached the nodes in {START_TIMEOUT:g} s; see `laila lab status`"
        )
    return dict(json.loads(path.read_bytes()))


def _lock_file(run: Run) -> AbstractContextManager[int]:
    return closing(os.open(run.path / "recorder.lock", os.O_RDWR | os.O_CREAT, 0o600))


def record(probe: Probe) -> None:
    """Be the recorder until the lab is removed."""
    run = probe.driver.run
    recorder = Recorder(EventLog(run))
    published: dict[str, Any] = {}
    with suppress(FileNotFoundError):  # the lab's directory has just been removed
        while run.path.exists():
            try:
                view = look(probe)
                pages = {node.name: node.page for node in view.nodes if node.page}
                reached = {"entrances": dict(probe.entrances()), "pages": pages}
            except LailaError as error:
                recorder.note_blindness(str(error))
            else:
                recorder.note(view)
                if reached != published:
                    replace_durably(run.path / _ADDRESSES, json.dumps(reached).encode())
                    published = reached
            time.sleep(INTERVAL)


class Recorder:
    """Turns a series of views into events. It goes on from what the log has, so a successor repeats nothing."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._starts: dict[str, str] = {}
        """The latest start of each node and service that is up."""
        self._links: set[tuple[str, str]] = set()
        self._roles: set[tuple[str, str]] = set()
        self._seen: set[str] = set()
        self._unready: set[str] = set()
        self._faults: dict[str, tuple[str, ...]] = {}
        """The nodes of each fault in the journal, which has it before the log does."""
        self._looked_at = 0.0
        self._blindness = ""
        for event in log.events():
            self._apply(event)

    def note(self, view: LabView) -> None:
        self._blindness = ""
        faults = {fault.id: fault.nodes for fault in view.faults}
        if faults != self._faults or not self._looked_at:
            self._log.note_healed()
            self._faults = faults
        for node in view.nodes:
            self._add(self._life(node.name, node.started if node.state in _ALIVE else "", node.problem))
            self._add(self._links_of(node))
            self._add(self._readiness(node))
            self._add(self._roles_of(node))
        for service in view.services:
            self._add(self._life(service.name, service.started, service.state))
            self._add(self._readiness(service))
        self._looked_at = self._log.now() - INTERVAL

    def note_blindness(self, reason: str) -> None:
        if reason != self._blindness:
            self._log.add("note", f"the lab cannot be seen: {reason}")
            self._blindness = reason

    def _add(self, events: Iterator[Event]) -> None:
        for event in list(events):
            self._log.add(**event)
            self._apply(event)

    def _apply(self, event: Event) -> None:
        node = event.get("node", "")
        match event["what"]:
            case "up":
                self._starts[node] = event["start"]
                self._seen.add(node)
            case "exit" | "kill":
                self._starts.pop(node, None)
                self._unready.discard(node)
                self._links = {link for link in self._links if link[0] != node}
            case "note" if event.get("is_ready"):
                self._unready.discard(node)
            case "note" if node:
                self._unready.add(node)
            case "link":
                self._links.add((node, event["peer"]))
            case "lost":
                self._links.discard((node, event["peer"]))
            case what if what == ROLE:
                self._roles.add((node, event["role"]))
            case what if what == ROLE_END:
                self._roles.discard((node, event["role"]))

    def _life(self, name: str, start: str, problem: str) -> Iterator[Event]:
        before = self._starts.get(name, "")
        if start == before:
            return
        if before:
            how = f": {problem}" if problem and not start else ""
            yield {
                "what": "kill" if self._is_hit(name) else "exit",
                "text": f"{name} went down{how}",
                "node": name,
            }
        if start:
            is_restart = name in self._seen
            text = f"{name} started again" if is_restart else f"{name} is running"
            yield {"what": "up", "text": text, "node": name, "start": start, "is_restart": is_restart}

    def _readiness(self, one: NodeView | Service) -> Iterator[Event]:
        name = one.name
        if one.ready and name in self._unready:
            yield {"what": "note", "text": f"{name} is ready", "node": name, "is_ready": True}
        elif one.ready is False and name in self._starts and name not in self._unready:
            text = f"{name} is not ready: {one.problem or one.state}"
            yield {"what": "note", "text": text, "node": name, "is_ready": False}

    def _is_hit(self, name: str) -> bool:
        """Whether a fault was on this node at some time since the last look."""
        recent = [fault["nodes"] for fault in self._log.faults() if fault["to"] > self._looked_at]
        return any(name in nodes for nodes in (*recent, *self._faults.values()))

    def _links_of(self, node: NodeView) -> Iterator[Event]:
        name = node.name
        before = {peer for one, peer in self._links if one == name}
        for peer in sorted(set(node.peers) - before):
            yield {"what": "link", "text": f"{name} sees {peer}", "node": name, "peer": peer}
        for peer in sorted(before - set(node.peers)):
            text = (
                f"{name} sees that {peer} is gone" if node.lists_peers else f"{name} does not list its peers"
            )
            yield {"what": "lost", "text": text, "node": name, "peer": peer}

    def _roles_of(self, node: NodeView) -> Iterator[Event]:
        name = node.name
        before = {role for one, role in self._roles if one == name}
        for role in sorted(before - set(node.roles)):
            yield {
                "what": ROLE_END,
                "text": f"{name} no longer has the role {role}",
                "node": name,
                "role": role,
            }
        for role in sorted(set(node.roles) - before):
            yield {"what": ROLE, "text": f"{name} has the role {role}", "node": name, "role": role}
