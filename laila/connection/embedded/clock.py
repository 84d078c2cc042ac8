"""The time of an embedded store. It is the machine's, unless the store is that of a test."""

from __future__ import annotations

import os
import struct
from pathlib import Path

from laila.errors import BadValue
from laila.servers.server_clock import ServerClock
from laila.system.files.durable_files import replace_durably, reported
from laila.system.runtime.clock import SYSTEM, Clock

_SECONDS = struct.Struct("<d")
_MAX_AHEAD = 100 * 365 * 86400.0


class StoreClock(Clock):
    """The clock of a test's embedded store, which runs like the machine's and can be advanced.

    All processes that use the store follow it. To them, an advance is as if the machine had slept for that long.

    Example:
        Let an entry expire, in a test with the two fixtures::

            def test_a_session_expires(laila_connection, laila_clock):
                laila_connection.memorize(laila.constant("ann", nickname="session", ttl=3600)).wait()
                laila_clock.advance(3601)
                assert not laila_connection.exists("session").data
    """

    __slots__ = ("_file",)
    _unlisted = "ahead boot condition create event now queue sleep start"

    def __init__(self, file: Path) -> None:
        self._file = file

    @classmethod
    def create(cls, file: Path) -> StoreClock:
        """Give a store that nobody has opened yet a clock of its own."""
        replace_durably(file, _SECONDS.pack(0.0))
        return cls(file)

    def advance(self, seconds: float) -> None:
        """Let `seconds` pass at once. Entries and artifacts expire, and so do the leases of locks and workers.

        The timeouts of calls still count real seconds.

        Raises:
            BadValue: `seconds` is negative, or not a number, or would put the clock a hundred years ahead.
        """
        is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
        if not is_number or not 0 <= seconds <= _MAX_AHEAD - self.ahead():
            raise BadValue(f"a clock advances by zero or more seconds, up to 100 years; not by {seconds!r}")
        with reported(f"write {self._file}"):
            replace_durably(self._file, _SECONDS.pack(self.ahead() + seconds))

    def wall(self) -> float:
        """Return the store's Unix time."""
        return super().wall() + self.ahead()

    def boot(self) -> float:
        return super().boot() + self.ahead()

    def ahead(self) -> float:
        """Return the sum of all advances."""
        try:
            return float(_SECONDS.unpack(self._file.read_bytes())[0])
        except FileNotFoundError:  # the test has ended, and a thread of its locks has not
            return 0.0


def clock_in(file: Path) -> Clock:
    """Return the clock of the store that may have this file."""
    return StoreClock(file) if os.path.lexists(file) else SYSTEM


class ExactClock(ServerClock):
    """What a table's users take for an estimate of its server's time. Here it needs no request, and never lags."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock.wall, 0.0)
        self.is_simulated = isinstance(clock, StoreClock)

    def wall(self) -> float:
        return self._ask()

    def recent(self) -> float:
        return self._ask()
