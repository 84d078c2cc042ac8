"""The memory that a process may use: that of the machine, or less in a container."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila.net import limits
from laila.net.limits import MIB, Limits

ROOT = "/sys/fs/cgroup"
CASES = {
    "no control group": ({}, None),
    "a container, version 2": ({"/proc/self/cgroup": "0::/", f"{ROOT}/memory.max": str(512 * MIB)}, 512),
    "without a limit": ({"/proc/self/cgroup": "0::/", f"{ROOT}/memory.max": "max"}, None),
    "a service of systemd": (
        {
            "/proc/self/cgroup": "0::/system.slice/laila.service",
            f"{ROOT}/system.slice/memory.max": str(256 * MIB),
        },
        256,
    ),
    "a container, version 1": (
        {
            "/proc/self/cgroup": "5:cpu:/docker/x\n4:memory:/docker/x",
            f"{ROOT}/memory/memory.limit_in_bytes": str(512 * MIB),
        },
        512,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_limits_follow_the_memory_of_the_control_group(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    files, expected = CASES[case]
    monkeypatch.setattr(Path, "read_text", lambda path, **_: files.get(str(path), ""))
    limits.memory.cache_clear()
    try:
        found = Limits()
        assert expected is None or limits.memory() == expected * MIB
        assert found.max_body == min(8 << 30, limits.memory() // 4)
        assert found.body_budget == min(16 << 30, limits.memory() // 2)
    finally:
        limits.memory.cache_clear()
