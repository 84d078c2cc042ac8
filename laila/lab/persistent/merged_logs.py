"""Merges the logs of a lab's nodes and services by the times of their lines, and follows them as they grow."""

from __future__ import annotations

import heapq
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import NamedTuple

from laila.errors import BadConfig
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Unsupported
from laila.lab.drivers.services import Services
from laila.system.display.formatting import plain_log
from laila.system.runtime.concurrency import in_parallel

INTERVAL = 0.5
"""The shortest pause between two reads, in seconds. It grows with the time that a read takes."""
_TIME = r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d+))?Z"
_ENGINE_TIME = re.compile(f"{_TIME} ")
_OWN_TIME = re.compile(f".{{0,24}}?{_TIME}")


class Line(NamedTuple):
    """`time` is in UTC, and sorts as text. A line without one has that of the line before, or none."""

    time: str
    node: str
    text: str


class MergedLogs:
    """The logs of these nodes and services, or of all if none is named. Raises BadConfig for an unknown name."""

    def __init__(self, driver: Driver, names: Sequence[str]) -> None:
        self._driver = driver
        services: list[str] = []
        with suppress(Unsupported):
            services = [service.name for service in driver.require(Services).others()]
        known = [*driver.topology.names, *services]
        for name in names:
            if name not in (*known, *driver.topology.all_names):
                raise BadConfig(f"the lab has no node or service {name!r}; it has {', '.join(known)}")
        self.names = list(dict.fromkeys(names or known))
        self._cursors = {name: _Cursor(name) for name in self.names}

    def read(self, *, whole_lines: bool = False) -> Iterator[Line]:
        """Return the lines since the last call. With `whole_lines`, one that is still being written has to wait."""
        nodes = [name for name in self.names if name in self._driver.topology.all_names]
        outputs = in_parallel(lambda name: self._driver.logs(name, timestamps=True), nodes)
        if len(nodes) < len(self.names):
            outputs |= self._driver.other_logs()
        logs = [self._cursors[name].advance(outputs.get(name, b""), whole_lines) for name in self.names]
        return heapq.merge(*logs, key=attrgetter("time"))

    def follow(self) -> Iterator[Line]:
        """Yield all lines, and the new ones as they come, until the lab is removed."""
        while self._driver.run.path.exists():
            began = time.monotonic()
            lines = self.read(whole_lines=True)
            took = time.monotonic() - began
            yield from lines
            time.sleep(max(INTERVAL, 4 * took))


class _Cursor:
    """The place up to which one log has been read. An engine may drop the start of a log, so its last line marks it."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._length = 0
        self._last_line = b""
        self._time = ""

    def advance(self, output: bytes, whole_lines: bool) -> list[Line]:
        if whole_lines:
            output = output[: output.rfind(b"\n") + 1]
        if not output:
            return []
        start = self._length
        if not output.endswith(self._last_line, 0, start):
            found = output.rfind(self._last_line)
            start = 0 if found < 0 else found + len(self._last_line)
        self._length = len(output)
        self._last_line = output[output.rfind(b"\n", 0, -1) + 1 :]
        return list(map(self._line, plain_log(output[start:]).splitlines()))

    def _line(self, text: str) -> Line:
        prefix = _ENGINE_TIME.match(text)
        if stamp := prefix or _OWN_TIME.match(text):
            self._time = f"{stamp[1]}.{(stamp[2] or '').ljust(9, '0')}Z"
        return Line(self._time, self._name, text[prefix.end() :] if prefix else text)
