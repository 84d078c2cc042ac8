"""The queue of one lock in a Lease object: holders and waiters, in order of arrival. No I/O and no clock.

The standard fields of `spec` are for people and other programs: holderIdentity, leaseDurationSeconds, acquireTime,
renewTime and leaseTransitions, the number of exclusive holds so far. The lock itself is in the annotation
`laila/queue`:

    {"writes": 7, "token": 4711, "queue": [member, ...]}
    member: [id, "x" or "r", beat, seconds, token, node, host, pid, since, purpose, sent, written]

A reader has its turn when no writer is before it, a writer when no member is. A turn stays valid, because new members
join at the end. A reader holds the lock as soon as it has its turn; a writer holds it once it has written its fencing
token. A member changes its `beat` to show that it is alive. `sent` and `written` are the times of that beat,
by the member's clock and by the API server's; lease_cache.py says when they make it count as dead.

The fencing token is the object's resourceVersion at which the writer took its turn.

A member cannot know when the server will write its beat, so it sends 0 as `written`. The server records the time of the
last write in `managedFields`. Readers take that time in place of a 0, and the next writer stores it in the queue.
"""

from __future__ import annotations

import dataclasses
import datetime
import hashlib
import itertools
import json
import re
from base64 import b32encode
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from laila.locks.callers import Holder

NAME = "laila/lock"
QUEUE = "laila/queue"
LABELS = {"app.kubernetes.io/managed-by": "laila", "app.kubernetes.io/component": "lock"}
MAX_BYTES = 200_000
"""Maximum bytes of a queue: Kubernetes allows 256 KiB for all annotations.

About 450 can wait, with the longest names.
"""
MAX_TRANSITIONS = 2**31 - 1
"""Maximum of leaseTransitions, which has 32 bits."""


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """A holder or a waiter. `token` is 0 for readers, and for writers that do not hold yet."""

    request_id: str
    shared: bool
    beat: int
    seconds: int
    token: int
    node: str
    host: str
    pid: int
    since: float
    purpose: str
    sent: float = 0.0
    """When the beat was sent, in seconds since the epoch by the member's clock."""
    written: int = 0
    """The second in which the API server wrote the beat, or a later one, by that server's clock. 0 if unknown."""

    @classmethod
    def of(cls, row: list[Any]) -> QueueEntry:
        """Parse a row. Raises ValueError or TypeError for an invalid one."""
        request_id, mode, beat, seconds, token, node, host, pid, since, purpose, sent, written = row
        if mode not in ("x", "r") or int(seconds) < 1:
            raise ValueError(f"not a queue entry: {row}")
        return cls(
            request_id=str(request_id),
            shared=mode == "r",
            beat=int(beat),
            seconds=int(seconds),
            token=int(token),
            node=str(node),
            host=str(host),
            pid=int(pid),
            since=float(since),
            purpose=str(purpose),
            sent=float(sent),
            written=int(written),
        )

    def row(self) -> list[Any]:
        mode = "r" if self.shared else "x"
        record = (self.node, self.host, self.pid, self.since, self.purpose)
        return [self.request_id, mode, self.beat, self.seconds, self.token, *record, self.sent, self.written]

    def holder(self) -> Holder:
        return Holder(self.node, self.host, self.pid, self.since, self.purpose, self.token)

    @property
    def identity(self) -> str:
        """The text for `holderIdentity`."""
        return f"{self.node}_{self.host}_{self.pid}_{self.request_id}{'_shared' if self.shared else ''}"


@dataclass(frozen=True, slots=True)
class QueueState:
    """A queue at one moment. Its methods return a changed copy."""

    writes: int = 0
    """Number of writes. It changes the object with each write; an unchanged object would keep its resourceVersion."""
    token: int = 0
    """Token of the last exclusive hold."""
    queue: tuple[QueueEntry, ...] = ()

    @classmethod
    def of(cls, text: str) -> QueueState:
        """Parse the annotation. Raises ValueError, KeyError or TypeError for an invalid one."""
        content = json.loads(text)
        return cls(
            int(content["writes"]),
            int(content["token"]),
            tuple(QueueEntry.of(row) for row in content["queue"]),
        )

    def text(self) -> str:
        content = {"writes": self.writes, "token": self.token, "queue": [entry.row() for entry in self.queue]}
        return json.dumps(content, ensure_ascii=False, separators=(",", ":"))

    def find(self, request_id: str) -> QueueEntry | None:
        return next((entry for entry in self.queue if entry.request_id == request_id), None)

    def ahead(self, request_id: str, shared: bool) -> tuple[QueueEntry, ...]:
        """Return the members that block `request_id`: all before it, or for a reader the writers before it.

        `request_id` need not be in the queue yet.
        """
        before = itertools.takewhile(lambda entry: entry.request_id != request_id, self.queue)
        return tuple(entry for entry in before if not (shared and entry.shared))

    def holds(self, request_id: str) -> QueueEntry | None:
        """Return the member `request_id`, if it holds the lock."""
        own = self.find(request_id)
        if own is None or (self.ahead(request_id, True) if own.shared else not own.token):
            return None
        return own

    def writer(self) -> QueueEntry | None:
        """Return the exclusive holder."""
        return self.queue[0] if self.queue and self.queue[0].token else None

    def readers(self) -> tuple[QueueEntry, ...]:
        """Return the shared holders."""
        return tuple(entry for entry in self.queue if entry.shared and not self.ahead(entry.request_id, True))

    def with_entry(self, member: QueueEntry) -> QueueState:
        return dataclasses.replace(self, queue=(*self.queue, member))

    def without(self, request_ids: Collection[str]) -> QueueState:
        return dataclasses.replace(
            self, queue=tuple(entry for entry in self.queue if entry.request_id not in request_ids)
        )

    def with_beats(self, beats: Mapping[str, int]) -> QueueState:
        """Return a copy with the new beats of those members."""
        queue = tuple(
            dataclasses.replace(entry, beat=beats.get(entry.request_id, entry.beat)) for entry in self.queue
        )
        return dataclasses.replace(self, queue=queue)

    def with_new_beats_sent(self, old: QueueState, at: float) -> QueueState:
        """Return a copy in which the beats that `old` does not have were sent `at` that time, and not yet written."""
        old_beats = {entry.request_id: entry.beat for entry in old.queue}
        queue = []
        for entry in self.queue:
            if old_beats.get(entry.request_id) == entry.beat:
                queue.append(entry)
            else:
                queue.append(dataclasses.replace(entry, sent=round(at, 3), written=0))
        return dataclasses.replace(self, queue=tuple(queue))

    def with_new_beats_written(self, second: int) -> QueueState:
        """Return a copy in which the beats without a time of the server were written in that second."""
        queue = tuple(dataclasses.replace(entry, written=entry.written or second) for entry in self.queue)
        return dataclasses.replace(self, queue=queue)

    def with_token(self, request_id: str, version: int, beat: int, since: float) -> QueueState:
        """Return a copy in which that writer holds the lock.

        Its token is above all earlier ones, even if `version` is not.
        """
        token = max(version, self.token + 1)
        queue = tuple(
            dataclasses.replace(entry, token=token, beat=beat, since=since)
            if entry.request_id == request_id
            else entry
            for entry in self.queue
        )
        return dataclasses.replace(self, token=token, queue=queue)


def object_name(full_name: str) -> str:
    """Return the name of the Lease for a lock: its readable characters, and a hash that makes it unique."""
    plain = re.sub(r"[^a-z0-9]+", "-", full_name.lower())[-32:].strip("-")
    digest = b32encode(hashlib.blake2b(full_name.encode(), digest_size=15).digest()).decode().lower()
    return f"laila-{plain}-{digest}" if plain else f"laila-{digest}"


def new_lease(namespace: str, name: str, full_name: str) -> dict[str, Any]:
    """Return a new Lease without a holder."""
    return {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "labels": dict(LABELS),
            "annotations": {NAME: full_name, QUEUE: QueueState().text()},
        },
        "spec": {"leaseTransitions": 0},
    }


def state_of(lease: Mapping[str, Any], full_name: str) -> QueueState:
    """Return the queue in a Lease. Raises ValueError with the reason when the Lease is not of this lock."""
    annotations = lease["metadata"].get("annotations") or {}
    if annotations.get(NAME) != full_name:
        raise ValueError(
            f"it is not laila's Lease of {full_name!r}: its annotation {NAME} says {annotations.get(NAME)!r}"
        )
    try:
        state = QueueState.of(annotations[QUEUE])
    except ValueError, KeyError, TypeError, AttributeError:
        raise ValueError(
            f"its annotation {QUEUE} was changed by another program, and cannot be read"
        ) from None
    return state.with_new_beats_written(_last_write(lease))


def _last_write(lease: Mapping[str, Any]) -> int:
    """Return the second in which the API server last wrote the queue, by its own clock; 0 if it does not say."""
    for manager in lease["metadata"].get("managedFields") or ():
        owned = manager.get("fieldsV1", {}).get("f:metadata", {}).get("f:annotations", {})
        if f"f:{QUEUE}" in owned and manager.get("time"):
            return int(datetime.datetime.fromisoformat(manager["time"]).timestamp())
    return 0


def version_of(lease: Mapping[str, Any]) -> int:
    """Return the resourceVersion. Raises ValueError with the reason when it is not a number."""
    text = str(lease["metadata"].get("resourceVersion", ""))
    if not text.isdecimal():
        raise ValueError(f"its resourceVersion is {text!r}, and fencing tokens need increasing numbers")
    return int(text)


def updated_lease(lease: Mapping[str, Any], old: QueueState, new: QueueState, at: float) -> dict[str, Any]:
    """Return the changed object; `at` in seconds since the epoch. Raises ValueError when the queue is too long."""
    text = dataclasses.replace(new.with_new_beats_sent(old, at), writes=old.writes + 1).text()
    if len(text.encode()) > MAX_BYTES:
        raise ValueError(
            f"{len(new.queue)} clients already hold it or wait for it, more than fit in an annotation"
        )
    spec = dict(lease.get("spec") or {})
    for key in ("holderIdentity", "leaseDurationSeconds", "acquireTime", "renewTime"):
        spec.pop(key, None)
    shown = new.writer() or next(iter(new.readers()), None)
    if shown is not None:
        times = {"acquireTime": micro_time(shown.since), "renewTime": micro_time(at)}
        spec.update(holderIdentity=shown.identity, leaseDurationSeconds=shown.seconds, **times)
    if new.token != old.token:
        spec["leaseTransitions"] = min(MAX_TRANSITIONS, int(spec.get("leaseTransitions") or 0) + 1)
    # The uid must stay: without it, a PUT recreates a deleted Lease, whatever its resourceVersion.
    metadata = {key: value for key, value in lease["metadata"].items() if key != "managedFields"}
    metadata["annotations"] = {**metadata["annotations"], QUEUE: text}
    return {**lease, "metadata": metadata, "spec": spec}


def micro_time(at: float) -> str:
    """Format a time as a Kubernetes MicroTime."""
    return datetime.datetime.fromtimestamp(at, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
