"""All limits of a node, by name. A request that exceeds one fails with a clear error; the node continues."""

from __future__ import annotations

import functools
import os
from dataclasses import dataclass, field, fields
from pathlib import Path

from laila.errors import BadConfig

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB


@functools.cache
def memory() -> int:
    """Bytes that this process may use: the machine's memory, or the limit of its control group (container)."""
    found = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for line in _lines("/proc/self/cgroup"):
        number, controllers, path = line.split(":", 2)
        if number == "0":
            root, file = Path("/sys/fs/cgroup"), "memory.max"
        elif "memory" in controllers.split(","):
            root, file = Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"
        else:
            continue
        group = root / path.lstrip("/")  # in a container, the group's directory may be mounted as the root
        for place in (group, *group.parents):
            found += [int(limit) for limit in _lines(place / file)[:1] if limit.isdecimal()]
            if place == root:
                break
    return min(found)


def _lines(path: str | Path) -> list[str]:
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return []


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one node. Times are seconds, sizes are bytes."""

    request_timeout: float = 60.0
    """A request fails after this time without an answer and without progress of its bytes or of the peer's work."""
    connect_timeout: float = 10.0
    """Time for a new connection, from the first packet to the end of the hello."""
    ping_interval: float = 2.0
    """A ping is sent on a link after this time without received bytes."""
    dead_after: float = 6.0
    """A peer counts as lost after this time without received bytes."""
    reconnect_min: float = 0.1
    reconnect_max: float = 5.0
    linger: float = 60.0
    """How long a lost peer that had dialed this node stays listed, so that its proxy works again when it returns."""
    max_requests: int = 1024
    """Requests in flight on one link, each way."""
    max_body: int = field(default_factory=lambda: min(8 * GIB, memory() // 4))
    """Largest size of one request or answer."""
    body_budget: int = field(default_factory=lambda: min(16 * GIB, memory() // 2))
    """Memory for all bodies that this node receives at the same time; further ones wait."""
    max_batch: int = 1_000_000
    """Entries in one call."""
    max_unauthenticated: int = 128
    """Connections that have not proved the secret yet. When there are more, an old one is closed for a new one."""
    max_links: int = 4096
    outbox: int = 64 * MIB
    """Small frames that wait for a peer that does not read; above this the link is closed."""
    spin: float = 100e-6
    """How long a waiting thread polls before it blocks, while polling has been successful; 0 turns it off."""
    workers: int = 8
    """Worker threads for pools that wait on disks or networks."""

    def __post_init__(self) -> None:
        for name in (one.name for one in fields(self)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int | float):
                raise BadConfig(f"limit {name} must be a number, not {value!r}")
            if value < 0 or (value == 0 and name != "spin"):
                raise BadConfig(f"limit {name} must be above 0, not {value!r}")
        if self.dead_after <= self.ping_interval:
            raise BadConfig(
                f"limit dead_after ({self.dead_after} s) must be above ping_interval ({self.ping_interval} s)"
            )
