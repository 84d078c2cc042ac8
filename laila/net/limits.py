"""The limits of a node. A request that exceeds one fails with a clear error, and the node keeps running."""

from __future__ import annotations

import functools
import os
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from laila.errors import BadConfig

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB
_MEMORY_PER_LINK = MIB
"""An idle link takes up to 80 KiB, and full pools and the heaviest requests of a node leave little more than that."""


@functools.cache
def memory() -> int:
    """Bytes that this process may use: the machine's memory, or the limit of its control group (container)."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for line in _lines("/proc/self/cgroup"):
        number, controllers, path = line.split(":", 2)
        if number == "0":
            root = Path("/sys/fs/cgroup")
            file = "memory.max"
        elif "memory" in controllers.split(","):
            root = Path("/sys/fs/cgroup/memory")
            file = "memory.limit_in_bytes"
        else:
            continue
        group = root / path.lstrip("/")  # in a container, the group's directory may be mounted as the root
        for place in (group, *group.parents):
            limits += [int(limit) for limit in _lines(place / file)[:1] if limit.isdecimal()]
            if place == root:
                break
    return min(limits)


def _lines(path: str | Path) -> list[str]:
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return []


@dataclass(frozen=True, slots=True)
class Limits:
    """The timeouts and size limits of one node. Pass them to `laila.Policy`.

    Example:
        >>> import laila
        >>> with laila.Policy(limits=laila.Limits(request_timeout=10, max_body=2**30)) as policy:
        ...     policy.limits.request_timeout
        10

    Args:
        request_timeout: Seconds after which a request fails if there is no answer, and neither its bytes nor the peer's
            work have made progress.
        connect_timeout: Seconds allowed for the first answer on a new connection, and again for the rest of its
            handshake.
        ping_interval: Seconds of silence on a link after which a ping is sent.
        dead_after: Seconds of silence after which a peer is considered lost. It must exceed `ping_interval`.
        reconnect_min: Seconds before the first attempt to redial a lost link. The delay doubles with each failure.
        reconnect_max: The longest delay between two attempts, in seconds, before jitter.
        linger: Seconds for which a lost peer that had dialed this node stays listed, so that its proxy works again when
            it returns.
        max_requests: The maximum number of requests in flight on one link, in each direction.
        max_body: The maximum size of one request or answer, in bytes. The default is a quarter of the available memory,
            but at most 8 GiB. In `laila node`, large values of replicated and filesystem pools do not count.
        body_budget: Bytes of memory for all bodies that the node receives concurrently; further ones wait. The default
            is half of the available memory, but at most 16 GiB.
        max_batch: The maximum number of entries in one call.
        max_unauthenticated: The maximum number of connections that have not proved the secret yet. Further ones wait,
            and idle ones are closed to make room for them.
        max_links: The number of links at which clients are refused; other nodes get 64 more. The default is one for
            each MiB of the available memory, but at most 4,096. Near the limit of open files, fewer are accepted.
        outbox: Bytes of small frames that may queue for a peer that does not read, before its link is closed.
        spin: Seconds for which a waiting thread polls before it blocks, as long as polling pays off. 0 disables it.
        workers: The number of worker threads for each pool that blocks on a disk or a network.

    Raises:
        BadConfig: A limit is not a positive number, or `dead_after` does not exceed `ping_interval`.
    """

    request_timeout: float = 60.0
    connect_timeout: float = 10.0
    ping_interval: float = 2.0
    dead_after: float = 6.0
    reconnect_min: float = 0.1
    reconnect_max: float = 5.0
    linger: float = 60.0
    max_requests: int = 1024
    max_body: int = field(default_factory=lambda: min(8 * GIB, memory() // 4))
    body_budget: int = field(default_factory=lambda: min(16 * GIB, memory() // 2))
    max_batch: int = 1_000_000
    max_unauthenticated: int = 128
    max_links: int = field(default_factory=lambda: min(4096, memory() // _MEMORY_PER_LINK))
    outbox: int = 64 * MIB
    spin: float = 100e-6
    workers: int = 8

    def __post_init__(self) -> None:
        for name in (limit.name for limit in fields(self)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int | float):
                raise BadConfig(f"limit {name} must be a number, not {value!r}")
            if value < 0 or (value == 0 and name != "spin"):
                raise BadConfig(f"limit {name} must be above 0, not {value!r}")
        if self.dead_after <= self.ping_interval:
            raise BadConfig(
                f"limit dead_after ({self.dead_after} s) must be above ping_interval ({self.ping_interval} s)"
            )


_MAX_SPILLED_ANSWER = 8 << 30


def client_limits(**limits: Any) -> Limits:
    """Return the limits of a client. `max_body` depends on the memory, which an answer in a file does not take."""
    from laila.system.memory import buffers  # short commands import this module, and need no codec

    if buffers.spills(_MAX_SPILLED_ANSWER):
        return Limits(max_body=_MAX_SPILLED_ANSWER, **limits)
    return Limits(**limits)
