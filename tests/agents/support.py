"""What the tests of agents share: identities, counters, and what they do to files."""

from __future__ import annotations

import subprocess
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from laila.agents import DistributedAgent
from laila.artifacts import TrustSet
from laila.trust.identity import Identity

ROOT = Path(__file__).parents[2]
WAIT_TIMEOUT = 60.0


def _may_mount() -> bool:
    try:
        return (
            subprocess.run(["unshare", "-m", "true"], capture_output=True, timeout=WAIT_TIMEOUT).returncode
            == 0
        )
    except OSError:
        return False


mounts = pytest.mark.skipif(not _may_mount(), reason="needs the right to mount: run as root")
"""For tests that mount something in a mount namespace of their own."""


def ids(agents: list[dict[str, Any]]) -> list[str]:
    return [one["agent_id"] for one in agents]


def task_statuses(agent: DistributedAgent) -> dict[str, str]:
    return {task["task_id"]: task["status"] for task in agent.tasks()}


def counted(monkeypatch: pytest.MonkeyPatch, owner: type, *methods: str) -> Counter[str]:
    """Return a counter of the calls of these methods from now on."""

    def counting(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            calls[name] += 1
            return method(*arguments, **options)

        return call

    calls = Counter[str]()
    for name in methods:
        monkeypatch.setattr(owner, name, counting(name, getattr(owner, name)))
    return calls


def flip(path: Path, at: int) -> None:
    """Another byte at this offset, in place."""
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 0x41]))


class Nodes:
    """Identities that trust each other, and strangers."""

    def __init__(self, count: int) -> None:
        self.identities = [Identity.ephemeral() for _ in range(count)]
        self.trust = TrustSet(self.identities)

    def options(self, number: int) -> dict[str, Any]:
        """What makes an agent one of node `number`."""
        return {"identity": self.identities[number], "trust": self.trust}
