"""How steps of a check reach a node: by `laila volume probe`, and by the service "volume" for its peers.

`laila volume probe` answers JSON lines such as `{"id": 1, "step": {"do": "hello"}}`, one step at a time. When
its input ends, or it gets SIGTERM or SIGHUP, it releases every lock and removes the files of its check.

The service lets a peer run steps only on the volumes that the node offers. The caller knows the cluster's secret,
but can access only `<volume>/.laila/probe-*` and the verdict: see probe_directory.py. A check belongs to the peer that
began it. Abandoned checks are ended when the next one begins, or with the node.
"""

from __future__ import annotations

import contextlib
import functools
import signal
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

from laila.errors import BadValue, Busy, LailaError
from laila.locks.volumecheck.steps import ProbeRunner
from laila.system.json_lines import LineServer, describe_error

if TYPE_CHECKING:
    from laila.net.callers import Caller


def run() -> int:
    """Answer requests until stdin is closed, and return the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the coordinator, which then closes our input
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _exit_on_signal)
    with contextlib.closing(ProbeRunner()) as runner:
        LineServer(functools.partial(_run_step, runner), _describe).serve()
    return 0


def _run_step(runner: ProbeRunner, request: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(request.get("step"), dict):
        raise BadValue('a line must be an object like {"id": 1, "step": {"do": "hello"}}')
    return runner.run(request["step"])


def _describe(error: Exception) -> dict[str, Any]:
    return describe_error(error) | (error.fields() if isinstance(error, LailaError) else {})


def _exit_on_signal(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


MAX_CHECKS = 4
"""The maximum number of concurrent checks. Each of their steps may keep a thread busy for several seconds."""
IDLE_TIMEOUT = 60.0
"""Seconds without a step after which a check counts as abandoned."""

STEP_LOCK_TIMEOUT = 10.0
"""Seconds to wait for the end of the previous step."""


@dataclass(slots=True)
class _Check:
    """One peer's check. Its steps run one at a time."""

    runner: ProbeRunner
    last: float
    busy: threading.Lock = field(default_factory=threading.Lock)


class VolumeService:
    """The handler for the "volume" service. `roots` are the volumes that it offers. Close it with the node."""

    def __init__(self, roots: Sequence[Path]) -> None:
        self._roots = tuple(roots)
        self._checks: dict[tuple[str, str], _Check] = {}
        self._lock = threading.Lock()
        self._closed = False

    def __call__(self, caller: Caller, step: dict[str, Any], buffers: Sequence[Any] = ()) -> dict[str, Any]:
        """Run one step. Raises Denied, BadValue, Busy, StorageError."""
        peer = (caller.node_id, caller.origin[0] if caller.origin is not None else "")
        if step.get("do") in ("hello", "time", "keep"):  # these need no check
            return ProbeRunner(roots=self._roots).run(step)
        check = self._begin(peer) if step.get("do") == "begin" else self._checks.get(peer)
        if check is None:
            if step.get("do") in ("end", "remove"):
                return {}  # its check never began
            raise BadValue("no check of this peer is in progress here; the first step is `begin`")
        if not check.busy.acquire(timeout=STEP_LOCK_TIMEOUT):
            raise Busy("another step of this check is still running; try again later")
        try:
            check.last = time.monotonic()
            return check.runner.run(step)
        finally:
            check.last = time.monotonic()
            check.busy.release()
            with self._lock:
                if check.runner.idle and self._checks.get(peer) is check:
                    del self._checks[peer]

    def close(self) -> None:
        """End all checks and accept no more."""
        with self._lock:
            self._closed = True
            checks = list(self._checks.values())
            self._checks.clear()
        for check in checks:
            _end(check)

    def _begin(self, peer: tuple[str, str]) -> _Check:
        now = time.monotonic()
        with self._lock:
            if self._closed:
                raise Busy("this node is shutting down; use another one")
            stale = {
                key: check
                for key, check in self._checks.items()
                if now - check.last > IDLE_TIMEOUT or key == peer
            }
            for key in stale:
                del self._checks[key]
            if len(self._checks) >= MAX_CHECKS:
                raise Busy(f"{MAX_CHECKS} volume checks are already in progress here; try again later")
            check = _Check(ProbeRunner(roots=self._roots), now)
            self._checks[peer] = check
        for abandoned in stale.values():
            _end(abandoned)
        return check


def _end(check: _Check) -> None:
    if not check.busy.acquire(timeout=STEP_LOCK_TIMEOUT):
        return  # it hangs on a volume that does not answer, and holds no lock that others wait for
    try:
        check.runner.close()
    except LailaError:
        return  # the volume is gone; the next check removes the files
    finally:
        check.busy.release()
