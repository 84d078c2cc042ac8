"""Which agents are alive: the volume's clock, and the heartbeats that advance it.

The clock counts milliseconds and is stored on the volume, so it does not depend on any machine's wall clock.

File times cannot be used: network file systems take them from different clocks (the server's, or that of the machine
that writes), and machines' clocks may be hours apart or be set while agents work. A counter per agent would be enough
for a reader that watches all the time, but not for one that reads for the first time.

The clock is the highest name in a directory of empty files. Each process measures with its own monotonic clock how long
it has seen the current value. An agent that sends a heartbeat may add exactly that time, by creating the next file. So
a value is never published too early, whichever agent publishes it and however often, and the clock never runs fast.
While any agent sends heartbeats the clock runs, and is behind by at most the time between two heartbeats. Two writers
that create the same name mean the same time, so creation need not be exclusive.

Without heartbeats the clock stands still. So the first reading of it takes the age of the newest file from file times,
and trusts them when they all come from one kernel (`one_clock`). On other volumes, when file times show a long time
without heartbeats, or cannot be right, `settle` watches whether the clock moves before any agent counts as dead or
alive.

A heartbeat is one small line per agent, rewritten in place, with the last time of the volume's clock at which the agent
was certainly alive. It is not fsynced and not signed. A process that can write to the volume can forge one, and so make
a dead agent look alive, or vice versa. The keys of agents and their results do not depend on heartbeats.
"""

from __future__ import annotations

import math
import os
import re
import tempfile
import threading
import weakref
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from laila.errors import ArtifactNotFound, Closed, Denied, LailaError
from laila.system.files.durable_files import (
    closing,
    make_directory,
    open_shared,
    reported,
    reported_unless_missing,
)
from laila.system.files.revalidation import MISSING, list_current
from laila.system.records import later_release
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.forks import unlocked_in_child
from laila.system.runtime.interrupts import ignoring

RESOLUTION = 50
"""Milliseconds: a value is published only when it is at least this much later than the current one."""
_POLL_INTERVAL = 0.1  # seconds between two reads while watching
_MAX_SKEW = 1000
"""Milliseconds by which two clocks synchronized by NTP may differ."""
MAX_TIME = 10**14
"""The greatest valid time, over three thousand years. Names and heartbeats have space for one more digit."""


class AgentClock:
    """The milliseconds by which heartbeats are compared. `seconds` reads a clock that all agents share."""

    def __init__(self, seconds: Callable[[], float], clock: Clock) -> None:
        self._seconds = seconds
        self.local = clock
        """This process's own clock, which times its waits."""
        self.wall = clock.wall
        self.is_real = clock is SYSTEM

    def now(self) -> int:
        return int(self._seconds() * 1000)

    def refresh(self) -> int:
        return self.now()

    def advance_to(self, value: int) -> None:
        """Do nothing, because a server's clock runs without the help of heartbeats."""

    def settle(self, expiry: float) -> bool:
        return False


class VolumeClock(AgentClock):
    """The clock stored in `directory`, on the volume at `root`. `clock` is this process's own. Thread-safe."""

    def __init__(self, directory: Path, clock: Clock, *, one_clock: bool, root: Path | None = None) -> None:
        self._directory = directory
        self._root = root
        super().__init__(clock.now, clock)
        self._one_clock = one_clock
        self._mutex = unlocked_in_child(threading.RLock())  # a signal handler may close the agent
        self._first = True
        self._highest_seen = 0
        """The highest value that was ever seen on the volume."""
        self._listed = 0
        """The highest value on the volume at the last refresh."""
        self._base = 0
        """A value that the clock has reached or passed."""
        self._since = 0.0
        """The local time at which the clock reached or passed `_base`."""
        self._stopped_for = 0
        """Milliseconds for which the clock stood still, by trusted file times."""
        self._unconfirmed: int | None = None
        """Milliseconds for which the clock stood still, by file times that may be wrong.

        Negative if they are certainly wrong, and None once the question is settled.
        """
        self.was_stopped = False
        """Whether `settle` found that the clock stood still, and moved it forward here by file times."""
        self.own_heartbeat: Callable[[], Callable[[], None] | None] = lambda: None
        """Returns the heartbeat of the agent in this process, which it must send when the clock had stood still."""

    def refresh(self) -> int:
        """Read the volume and return the current time in milliseconds. Raises StorageError."""
        with self._mutex:
            top = self._highest()
            self._listed = top
            now = self.local.now()
            if self._first:
                self._first = False
                self._highest_seen = top
                self._base = max(top, self._base)
                self._since = now
                self._estimate_stopped_time(top)
            elif top > self._highest_seen:
                self._highest_seen = top
                self._unconfirmed = None
                was_estimated = self._stopped_for > 0
                if was_estimated or top > self._value_at(now):
                    self._base = top
                    self._since = now
                    self._stopped_for = 0
                if was_estimated and self._one_clock:  # the new value may be old by now too
                    self._estimate_stopped_time(top)
            return self._value_at(now)

    def now(self) -> int:
        """The current time in milliseconds, without reading the volume."""
        with self._mutex:
            return 0 if self._first else self._value_at(self.local.now())

    @property
    def missing(self) -> bool:
        """Whether the last refresh found no value: there was no heartbeat yet, or the clock's files were removed."""
        return not self._listed

    def advance_to(self, value: int) -> None:
        """Advance the clock to a value found in a heartbeat, since the file for that value may have been removed."""
        with self._mutex:
            now = self.local.now()
            if MAX_TIME >= value > self._value_at(now):
                self._base = value
                self._since = now
                self._stopped_for = 0

    def advance(self) -> int:
        """Read the clock and publish the new time. Return it in milliseconds. Raises StorageError."""
        now = max(self.refresh(), 1)
        with self._mutex:
            # A time that goes into a heartbeat is final: `refresh` must not set the clock back behind it.
            self._base += self._stopped_for
            self._stopped_for = 0
            if self._listed and now < self._listed + RESOLUTION:
                return now
            with reported(f"advance the clock {self._directory}"):
                make_directory(self._directory, below=self._root)
                flags = os.O_RDONLY | os.O_NOFOLLOW  # another node may be creating the same value now
                os.close(open_shared(self._directory / f"{now:015d}", flags))
            self._sweep(self._highest_seen)
            self._highest_seen = max(now, self._highest_seen)
            self._listed = self._highest_seen
        return now

    def settle(self, expiry: float) -> bool:
        """Wait up to `expiry` seconds to see whether the clock is running, in case file times are unreliable.

        Return whether it had to wait; the result is in `was_stopped`. This happens only after the first refresh, and
        only on volumes whose file times come from several machines.
        """
        with self._mutex:
            stopped_for = self._unconfirmed
        if stopped_for is None or 0 <= stopped_for <= expiry * 1000:
            return False
        end = self.local.now() + (expiry / 2 if stopped_for > 0 else expiry)
        while self.local.now() < end:
            self.local.sleep(_POLL_INTERVAL)
            self.refresh()
            with self._mutex:
                if self._unconfirmed is None:
                    return True
        with self._mutex:  # no heartbeats: nothing contradicts the file times
            if self._unconfirmed is not None:
                self._stopped_for = max(self._unconfirmed, 0)
                self._unconfirmed = None
                self.was_stopped = True
        if self.was_stopped and (beat := self.own_heartbeat()) is not None:
            beat()
        return True

    def written_within(self, path: Path, seconds: float) -> bool:
        """Whether file times say that a file is younger than this.

        A process that starts while the clock stands still, or after it was restored, lags behind older processes until
        they publish their time. Meanwhile its heartbeats look old to them, and only file times can tell otherwise.
        """
        if not self.is_real:  # file times do not follow a replaced clock
            return False
        try:
            now = _kernel_time() if self._one_clock else self._volume_time()
            age = (now - path.stat().st_mtime_ns) / 1_000_000
        except OSError:  # the file was removed, or the volume is read-only
            return False
        return -_MAX_SKEW < age < seconds * 1000

    def _value_at(self, now: float) -> int:
        return self._base + self._stopped_for + int((now - self._since) * 1000)

    def _estimate_stopped_time(self, top: int) -> None:
        """Estimate from file times how long the clock has stood still."""
        if not top:
            return
        try:
            created = (self._directory / f"{top:015d}").stat().st_mtime_ns
        except OSError as error:
            if error.errno not in MISSING:
                raise
            return  # swept meanwhile, so the clock runs
        if self._one_clock:
            self._stopped_for = max(0, (_kernel_time() - created) // 1_000_000)
            return
        self._unconfirmed = -1
        with ignoring(OSError):  # a read-only volume: its current time cannot be read
            stopped_for = (self._volume_time() - created) // 1_000_000
            self._unconfirmed = 0 if -_MAX_SKEW < stopped_for < 0 else stopped_for

    def _highest(self) -> int:
        try:
            with reported_unless_missing(f"read the clock {self._directory}"):
                return max(map(_value_of, list_current(self._directory)), default=0)
        except FileNotFoundError:
            return 0

    def _volume_time(self) -> int:
        with tempfile.NamedTemporaryFile(prefix="probe-", dir=self._directory) as probe:
            return os.fstat(probe.fileno()).st_mtime_ns

    def _sweep(self, before: int) -> None:
        """Remove values below `before`. The last value stays for readers that are listing the directory."""
        with ignoring(OSError):  # an old value does no harm
            for path in self._directory.iterdir():
                if 0 < _value_of(path.name) < before:
                    path.unlink()


def _value_of(name: str) -> int:
    value = int(name) if len(name) == 15 and name.isascii() and name.isdigit() else 0
    return value if value <= MAX_TIME else 0


def _kernel_time() -> int:
    """Nanoseconds by the kernel's clock for file times, even when this process sees another wall clock."""
    reading, writing = os.pipe()
    with closing(reading), closing(writing):
        return os.fstat(reading).st_mtime_ns


class HeartbeatThread:
    """A thread that calls the bound method `beat` every `interval` seconds, without keeping its object alive.

    `last_error` is the error of the last heartbeat, or None if it succeeded. The thread exits when the agent is no
    longer registered under this key. After any other error (a full or missing volume) it retries at the next interval.
    An *outage* is a gap between two successful heartbeats that exceeds the interval by `tolerance` seconds.
    """

    def __init__(
        self, beat: Callable[[], None], interval: float, tolerance: float, name: str, clock: Clock
    ) -> None:
        self.interval = interval
        self.last_error: LailaError | None = None
        self._clock = clock
        self._max_gap = interval + tolerance
        self._succeeded_at = clock.now()
        self._outage = (-math.inf, -math.inf)
        self._beat = weakref.WeakMethod(beat)
        self._stop = clock.event()
        self._thread = clock.start(self._run, f"laila-heart-{name}")

    @property
    def running(self) -> bool:
        return self._thread.is_alive() and not self._stop.is_set()

    def outage_age(self, within: float) -> float | None:
        """Return the seconds since an outage began, if it continues or has ended `within` this many seconds."""
        now = self._clock.now()
        if (gap := now - self._succeeded_at) > self._max_gap:
            return gap if self.running else None
        began, ended = self._outage
        return now - began if now - ended < within else None

    def stop(self, timeout: float) -> None:
        """Stop sending heartbeats, and wait up to `timeout` seconds for one that is in progress."""
        self._stop.set()
        if timeout and self._thread is not threading.current_thread():  # at exit, any `join` raises
            self._thread.join(timeout)

    def _run(self) -> None:
        while not self._stop.wait(self.interval):
            beat = self._beat()
            if beat is None:
                return
            try:
                beat()
                if (now := self._clock.now()) - self._succeeded_at > self._max_gap:
                    self._outage = (self._succeeded_at, now)
                self._succeeded_at = now
                self.last_error = None
            except LailaError as error:
                self.last_error = error
                if isinstance(error, Denied | ArtifactNotFound | Closed):
                    return
            del beat  # otherwise this thread would keep the agent's object alive between heartbeats


def write_in_place(path: Path, data: bytes = b"", flags: int = 0) -> None:
    """Write a small file in place, without atomicity or fsync. Symbolic links are refused. Raises StorageError.

    Pass os.O_TRUNC in `flags` if the data may be shorter than before.
    """
    with reported(f"write {path}"), closing(open_shared(path, os.O_WRONLY | os.O_NOFOLLOW | flags)) as file:
        os.write(file, data)  # other clients of a network file system see it only after the close


_LINE = re.compile(
    rb"laila beat 1 (?P<instance>[0-9a-f]{32}) (?P<count>[0-9]{15}) (?P<at>[0-9]{15}) (?P<expiry>[0-9]{10})"
    rb"(?: (?P<horizon>[0-9]{15}):(?P<held>(?:[0-9a-f]{8})*+))? (?P<checksum>[0-9a-f]{8})\n"
)
_LATER_LINE = re.compile(rb"(?P<text>laila beat (?!1 )[^\n]*) (?P<checksum>[0-9a-f]{8})\n")
_MAX_SIZE = 16 << 20
_PAGE = 4096
_ATTEMPTS = 4  # a line that is being rewritten is whole a moment later


def task_digest(task_id: str) -> int:
    """Return the number by which a heartbeat lists a task."""
    return zlib.crc32(task_id.encode())


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """One heartbeat of an agent, or of a lease (leases.py).

    Attributes:
        instance: Identifies the agent's run, or the lease, in 32 hex digits.
        count: The number of heartbeats so far.
        at: The time in milliseconds by the storage's clock.
        held: For a lease, the `task_digest` of each task that its process holds.
        horizon: For a lease, the time from which on clean-up must spare finished tasks, or 0.
        expiry: For an agent, that of its registration in milliseconds. Readers skip the registrations of dead agents.
        lead: The milliseconds by which its time was ahead of the server's clock when it was read. `at` is then the
            time at which this process first saw it. It is not stored.
    """

    instance: str
    count: int
    at: int
    held: frozenset[int] = frozenset()
    horizon: int = 0
    expiry: int = 0
    lead: int = field(default=0, compare=False)

    def is_from_fast_clock(self, expiry: float) -> bool:
        """Whether the clock was set back by more than `expiry` seconds since, so that its age is unknown."""
        return self.lead > expiry * 1000

    def encode(self) -> bytes:
        text = f"laila beat 1 {self.instance} {self.count:015d} {self.at:015d} {self.expiry:010d}"
        if self.held or self.horizon:
            text += f" {self.horizon:015d}:" + "".join(f"{digest:08x}" for digest in self.held)
        line = text.encode("ascii")
        return line + b" %08x\n" % zlib.crc32(line)

    @classmethod
    def read(cls, path: Path) -> Heartbeat | None:
        """The last heartbeat; None when there is no valid one. Raises StorageError."""
        flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOFOLLOW
        for attempt in range(_ATTEMPTS):
            if attempt:
                SYSTEM.sleep(0.002)
            try:
                with reported_unless_missing(f"read {path}"), closing(os.open(path, flags)) as file:
                    data = os.read(file, _PAGE)
                    if len(data) == _PAGE and b"\n" not in data:
                        data += os.read(file, _MAX_SIZE)
            except FileNotFoundError:
                return None
            if (beat := cls.parse(data)) is not None:
                return beat
        return None

    @classmethod
    def parse(cls, data: bytes) -> Heartbeat | None:
        """Parse the first line. A file is never truncated, so the end of a longer heartbeat may follow it.

        Raises UpgradeRequired for a later format, whose agent would otherwise count as dead and lose its tasks.
        """
        match = _LINE.match(data)
        if (later := _LATER_LINE.match(data)) and int(later["checksum"], 16) == zlib.crc32(later["text"]):
            raise later_release("another agent's heartbeat")
        if (
            match is None
            or int(match["at"]) > MAX_TIME
            or int(match["checksum"], 16) != zlib.crc32(data[: match.start("checksum") - 1])
        ):
            return None
        digits = match["held"] or b""
        held = frozenset(int(digits[start : start + 8], 16) for start in range(0, len(digits), 8))
        horizon = int(match["horizon"] or 0)
        return cls(
            match["instance"].decode(),
            int(match["count"]),
            int(match["at"]),
            held,
            horizon,
            int(match["expiry"]),
        )
