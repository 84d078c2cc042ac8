"""The steps that one node runs in a check: each is a small operation on the volume.

A step is a dict with `do` and its arguments, and its answer is a dict too. An expected refusal of the volume (of a
lock, of a link) is part of the answer, by its errno name; other errors are raised. Every step that waits is limited by
MAX_WAIT. `begin` comes first, `end` and `remove` last; all steps in between use only the directory of that one check.

Times are this node's CLOCK_MONOTONIC, which the coordinator converts to its own. Steps with `start` are races: several
nodes begin them at one moment and end them `seconds` later, even if the volume is slow; then there are fewer rounds.
Only the answers of all nodes together give a result, which the coordinator judges.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import inspect
import os
import secrets
import select
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from laila.errors import BadValue, LockError, LockTimeout
from laila.locks import Hold
from laila.locks.flock import UnguardedFlockService
from laila.locks.volumecheck import locking
from laila.locks.volumecheck.locking import EXCLUSIVE, FLOCK, METHODS, MODES, errno_name, release, try_lock
from laila.locks.volumecheck.probe_directory import ProbeDirectory, keep, version_bytes, version_of
from laila.system import macos
from laila.system.files.bounded_calls import BoundedCalls, NoResponse
from laila.system.files.durable_files import closing, replace_durably, reported
from laila.system.files.mounts import mount_of
from laila.system.files.revalidation import MISSING, await_current
from laila.system.files.staging import Staging
from laila.system.files.volume_verdict import VolumeVerdict
from laila.system.runtime.jitter import jitter

MAX_WAIT = 5.0
"""Maximum seconds that one step may wait or work; a coordinator that wants more asks again."""
MAX_START = 2.0
"""Maximum seconds from the request of a race to its start."""
MAX_ROUNDS = 5000
"""Maximum rounds of one step, so that its answer stays small."""
HOLD_TIME = 0.001
"""Seconds between reading the counter and writing it, so that a second holder can be detected."""
COUNTER_WIDTH = 20
"""Width of the counter in digits.

Its size never changes, because a changed size would make stale reads easy to detect.
"""
UNREACHABLE_VERSION = 10**12
"""A version that no check reaches."""
MAX_LINKS = 10
"""Links to one file; GlusterFS on ext4 allows about 40."""
HOLDER_START_TIMEOUT = 15.0
"""Maximum seconds until a process that takes a lock has answered."""
_PAUSE = 0.002
_SPIN = 0.0005
_FAILED = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ENOTCONN)
"""Errors of a rename that say nothing about renames."""

Answer = dict[str, Any]
Kind = tuple[str, Callable[[Any], bool]]
"""A kind of argument: its name for messages, and whether a value is one."""


def _number(maximum: float, types: Any = int | float) -> Kind:
    return (
        f"a number from 0 to {maximum:g}",
        lambda value: isinstance(value, types) and not isinstance(value, bool) and 0 <= value <= maximum,
    )


def _choice(*allowed: str) -> Kind:
    return f"one of {', '.join(allowed)}", lambda value: value in allowed


_TEXT: Kind = "a string", lambda value: isinstance(value, str) and len(value) <= 1 << 16
ARGUMENTS: Mapping[str, Kind] = {
    **dict.fromkeys(("path", "probe", "file", "lock", "text"), _TEXT),
    "how": _choice(*METHODS),
    "mode": _choice(*MODES),
    "kind": _choice("create", "link"),
    "wait": _number(MAX_WAIT),
    "seconds": _number(MAX_WAIT),
    "gap": _number(1.0),
    "version": _number(UNREACHABLE_VERSION, int),
    "start": ("a time", lambda value: True),  # `_await_start` compares it with the clock
    "verdict": ("a verdict", lambda value: True),
}
"""The arguments of steps by name."""


class ProbeRunner:
    """Runs the steps of one check at a time, only below `roots` if given. Not thread-safe. Must be closed."""

    def __init__(self, *, roots: Sequence[Path] | None = None) -> None:
        self._roots = roots
        self._files: ProbeDirectory | None = None
        self._held: dict[str, Callable[[], None]] = {}
        """How each lock that is held here is released, by file."""
        self._calls = BoundedCalls("laila-volume-probe")

    def run(self, step: Mapping[str, Any]) -> Answer:
        """Run one step. Raises BadValue for an invalid step, StorageError when the volume fails, Denied."""
        action = STEPS.get(str(step.get("do")))
        if action is None:
            raise BadValue(f"`do` must be one of {', '.join(STEPS)}, not {str(step.get('do'))[:80]!r}")
        parameters = inspect.signature(action).parameters
        arguments = {
            name: step.get(name, parameter.default)
            for name, parameter in parameters.items()
            if name in ARGUMENTS
        }
        for name, value in arguments.items():
            kind, accepts = ARGUMENTS[name]
            if not accepts(value):
                raise BadValue(f"the step {step['do']!r} needs `{name}`, {kind}")
        with reported(f"run the step {step['do']!r} in {self._files.path if self._files else 'no volume'}"):
            return action(self, **arguments)

    @property
    def files(self) -> ProbeDirectory:
        if self._files is None:
            raise BadValue("no check has begun here; the first step is `begin`")
        return self._files

    @property
    def idle(self) -> bool:
        """Whether no check has begun, or its directory was removed again."""
        return self._files is None

    def close(self) -> None:
        """Release every lock, and remove the directory if this node still has it open."""
        self.end()
        files, self._files = self._files, None
        if files is not None:
            try:
                files.remove()
            finally:
                files.close()

    # ---- steps: the node and the directory of the check ----

    def hello(self) -> Answer:
        """Return this node's identity: its kernel and its process."""
        with reported("read the id of this boot"):
            boot = boot_id()
        return {
            "boot": boot,
            "space": "" if macos.IS_MACOS else str(Path("/proc/self/ns/pid").readlink()),
            "pid": os.getpid(),
            "host": socket.gethostname(),
        }

    def time(self) -> Answer:
        return {"monotonic": time.monotonic(), "time": time.time()}

    def begin(self, path: str, probe: str) -> Answer:
        """Create or open the directory of the check at `path`. Return its mount."""
        if self._files is not None:
            raise BadValue("a check is in progress here; send `end` and `remove` before starting another")
        self._files = ProbeDirectory(path, probe, self._roots)
        mount = mount_of(path)
        about = asdict(mount) | {"options": list(mount.options)}
        return {"mount": about, "device": os.fstat(self._files.directory).st_dev}

    def end(self) -> Answer:
        """Release every lock and end every holder process, so that no file is open when the directory is removed."""
        while self._held:
            with contextlib.suppress(OSError):  # such as ESTALE: then the lock is released already
                self._held.popitem()[1]()
        return {}

    def remove(self) -> Answer:
        """Remove the directory of the check; `begin` may follow again."""
        self.close()
        return {}

    def keep(self, path: str, verdict: object) -> Answer:
        """Store a verdict on the volume at `path`."""
        return {"at": str(keep(path, VolumeVerdict.from_dict(verdict), self._roots))}

    # ---- steps: one file, one lock ----

    def clock(self, file: str) -> Answer:
        """Return the volume's timestamp for a newly written file, and this node's clock before and after the write."""
        before = time.time()
        self.files.write(file, b"now")
        after = time.time()
        with closing(self.files.open(file, os.O_RDONLY)) as descriptor:
            return {"before": before, "after": after, "mtime": os.fstat(descriptor).st_mtime_ns / 1e9}

    def write(self, file: str, text: str, lock: str = "", how: str = FLOCK) -> Answer:
        """Write `text` to `file` in place, under the lock on the file `lock` if one is given."""
        with self._locked(lock, how):
            self.files.write(file, text.encode())
        return {}

    def read(self, file: str, text: str = "", wait: float = 0.0, lock: str = "", how: str = FLOCK) -> Answer:
        """Read `file` until it contains `text`, at most `wait` seconds, under a lock as for `write`.

        Returns the last content (None if there is no file) and the `seconds` it took.
        """
        started = time.monotonic()
        with self._locked(lock, how):
            while True:
                seen = self._text(file)
                seconds = time.monotonic() - started
                if seen == text or seconds >= wait:
                    return {"text": seen, "seconds": seconds}
                time.sleep(_PAUSE)

    def lock(self, file: str, how: str, mode: str, wait: float = 0.0) -> Answer:
        """Take a lock and hold it until `unlock`. Returns `held`, or `error` if the volume cannot lock."""
        self._require_free(file)
        started = time.monotonic()
        descriptor = self.files.open(file, os.O_RDWR | os.O_CREAT)
        error = None
        try:
            held = _lock_until(descriptor, how, mode, started + wait)
        except OSError as problem:
            held = False
            error = errno_name(problem)
        if held:
            # the only descriptor of the file in this process, so closing it releases both kinds of lock
            self._held[file] = functools.partial(os.close, descriptor)
        else:
            os.close(descriptor)
        return {"held": held, "error": error, "seconds": time.monotonic() - started}

    def first_lock(self, file: str, wait: float) -> Answer:
        """Try a lock, with whatever result. Returns whether the server has `answered` within `wait` seconds."""

        def attempt() -> None:
            # Later trials report the error.
            with contextlib.suppress(OSError), closing(self.files.open(file, os.O_RDWR | os.O_CREAT)) as lock:
                try_lock(lock, FLOCK, EXCLUSIVE)

        try:
            self._calls.run(attempt, wait)
        except NoResponse:
            return {"answered": False}
        return {"answered": True}

    def look(self, file: str) -> Answer:
        """Return the version that a `plain` open finds, and the one that `laila` finds after it. None means no file."""
        answer: Answer = {}
        for reader, read in (("plain", self.files.read_plainly), ("laila", self.files.read)):
            try:
                answer[reader] = version_of(read(file))
            except OSError as error:
                if error.errno not in MISSING:
                    raise
                answer[reader] = None
        return answer

    def hold(self, file: str, how: str) -> Answer:
        """Start a process that takes the lock; `unlock` kills it. Returns `held` or `error`."""
        self._require_free(file)
        os.close(self.files.open(file, os.O_RDWR | os.O_CREAT))
        directory = self.files.directory
        process = subprocess.Popen(
            [sys.executable, "-I", "-S", locking.__file__, str(directory), file, how],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=(directory,),
        )
        assert process.stdout is not None
        poller = select.poll()  # `select` refuses the descriptors of a node with many links
        poller.register(process.stdout, select.POLLIN)
        if not poller.poll(1000 * HOLDER_START_TIMEOUT):
            _kill(process)  # a busy machine shows nothing about the volume
            raise TimeoutError(
                errno.ETIMEDOUT, f"the process did not start within {HOLDER_START_TIMEOUT:g} s"
            )
        status = process.stdout.readline(100).strip()
        if status == b"held":
            self._held[file] = functools.partial(_kill, process)
            return {"held": True, "error": None, "pid": process.pid}
        _kill(process)
        return {"held": False, "error": status.decode("ascii", "replace") or "no answer"}

    def unlock(self, file: str) -> Answer:
        """Release the lock, or kill its holder with SIGKILL and wait until it is dead. Returns whether it was held."""
        release = self._held.pop(file, None)
        if release is not None:
            release()
        return {"had": release is not None}

    def _require_free(self, file: str) -> None:
        if file in self._held:
            # opening and closing the file would release an fcntl lock
            raise BadValue(f"{file} is already locked here")

    @contextlib.contextmanager
    def _locked(self, lock: str, how: str) -> Iterator[None]:
        if not lock:
            yield
            return
        until = time.monotonic() + MAX_WAIT
        with closing(self.files.open(lock, os.O_RDWR | os.O_CREAT)) as descriptor:
            if not _lock_until(descriptor, how, EXCLUSIVE, until):
                raise TimeoutError(errno.ETIMEDOUT, f"the lock was not free for {MAX_WAIT:g} s")
            yield

    def _text(self, file: str) -> str | None:
        try:
            return self.files.read(file).decode("utf-8", "replace")
        except FileNotFoundError:
            return None

    # ---- steps of many rounds ----

    def hammer(self, how: str, lock: str, file: str, seconds: float, start: object = None) -> Answer:
        """Increment the counter in `file` under the lock, repeatedly, until the time is up.

        The result has `holds` (a [from, to, number written] entry per hold, with both times inside the hold), `refused`
        (how often another process held the lock) and `corrupt` (how often the counter was not a number).
        """
        holds: list[tuple[float, float, int]] = []
        refused = 0
        corrupt = 0
        with closing(self.files.open(lock, os.O_RDWR | os.O_CREAT)) as descriptor:
            end = _await_start(start) + seconds
            while time.monotonic() < end and len(holds) < MAX_ROUNDS:
                if not try_lock(descriptor, how, EXCLUSIVE):
                    refused += 1
                    time.sleep(jitter.uniform(0.0002, 0.001))  # spreads the tries
                    continue
                entered = time.monotonic()
                count = parse_counter(self._text(file))
                corrupt += count is None
                time.sleep(HOLD_TIME)
                self.files.write(file, b"%0*d" % (COUNTER_WIDTH, (count or 0) + 1))
                left = time.monotonic()
                release(descriptor, how)
                holds.append((entered, left, (count or 0) + 1))
                time.sleep(jitter.uniform(0.0, HOLD_TIME))  # else polling nodes never get the lock
        return {"holds": [list(hold) for hold in holds], "refused": refused, "corrupt": corrupt}

    def update(self, file: str, seconds: float, start: object = None) -> Answer:
        """Increment the counter in `file` until the time is up, with the locks and the renames of laila's stores.

        The result has `written` (the numbers), and `error` if an increment failed.
        """
        path = self.files.path_of(file)
        written = list[int]()
        for name in (f"{file}.lock", f".{file}.gate", f".{file}.ceiling"):  # nodes may run as different users
            os.close(self.files.open_for_all(name, os.O_RDWR))
        with UnguardedFlockService(self.files.location, create=False) as service:
            end = _await_start(start) + seconds
            while (left := end - time.monotonic()) > 0 and len(written) < MAX_ROUNDS:
                try:
                    with service.lock(file).acquire(left) as hold:
                        written.append(self._increment(path, hold))
                except LockTimeout:
                    break
                except (LockError, OSError) as error:
                    return {"written": written, "error": str(error)}
        return {"written": written, "error": None}

    def _increment(self, path: Path, hold: Hold) -> int:
        directory = path.parent
        with Staging(
            directory, directory / "staging", path.name, self.files.fstype, check=hold.check
        ) as staging:
            await_current(path, self.files.fstype)
            count = (parse_counter(self._text(path.name)) or 0) + 1
            replace_durably(path, b"%0*d" % (COUNTER_WIDTH, count), 0o666, rename=staging.replace)
        return count

    def race(self, kind: str, file: str, seconds: float, gap: float, start: object = None) -> Answer:
        """Race to create `file-i` in round i, at time start + i * gap, using O_EXCL or a hard link.

        The result has `won` (the rounds in which this node created the file), `tried` (the number of rounds), `refused`
        (the number of rounds in which it already existed) and `errors` (counts of other errors, by name). The race ends
        after three such errors.
        """
        files = self.files
        won: list[int] = []
        refused = 0
        tried = 0
        errors: Counter[str] = Counter()
        source = f"{file}.{secrets.token_hex(4)}"
        begun = _await_start(start)
        while tried < MAX_ROUNDS and sum(errors.values()) < 3:
            due = begun + tried * gap
            if max(due, time.monotonic()) >= begun + seconds:
                break
            _sleep_until(due)
            try:
                if kind == "create":
                    files.create(f"{file}-{tried}")
                else:
                    if tried % MAX_LINKS == 0:
                        files.publish(source, b"linked")
                    files.link(source, f"{file}-{tried}")
                won.append(tried)
            except FileExistsError:
                refused += 1
            except OSError as error:
                errors[errno_name(error)] += 1
            tried += 1
        return {"won": won, "tried": tried, "refused": refused, "errors": dict(errors)}

    def publish(self, file: str, version: int, seconds: float = 0.0, start: object = None) -> Answer:
        """Rename `version` into place, followed by newer versions until the time is up.

        The result has `last` (the last version), `count` (the number of versions) and `error`.
        """
        end = _await_start(start) + seconds
        count = 0
        while True:
            try:
                self.files.publish(file, version_bytes(version + count))
            except OSError as error:
                if error.errno in _FAILED:
                    raise
                return {"last": version + count - 1, "count": count, "error": errno_name(error)}
            count += 1
            if time.monotonic() >= end or count >= MAX_ROUNDS:
                return {"last": version + count - 1, "count": count, "error": None}
            time.sleep(0.002)

    def observe(
        self, file: str, seconds: float, version: int = UNREACHABLE_VERSION, start: object = None
    ) -> Answer:
        """Read the file repeatedly until it contains `version` or a newer one, or the time is up.

        The result has `first` and `seen` (the first and last version read; `seen` is None if the last read failed),
        `versions` (how many were seen), `seconds` (the elapsed time) and `reads` (the number of reads). `torn`, `gone`
        and `back` count the reads that found a partial version, no file, or an older version after a newer one.
        `longest_gone` is the longest time for which the file was missing, in seconds.
        """
        files = self.files
        begun = _await_start(start)
        count = Counter(reads=0, torn=0, gone=0, back=0)
        versions = set[int]()
        first: int | None = None
        missing: float | None = None  # since when
        newest = -1
        longest_gone = 0.0
        while True:
            seen = None
            count["reads"] += 1
            try:
                seen = version_of(files.read(file))
                count["torn"] += seen is None
                missing = None
            except OSError as error:
                if error.errno not in MISSING:
                    raise
                count["gone"] += 1
                now = time.monotonic()
                missing = now if missing is None else missing
                longest_gone = max(longest_gone, now - missing)
            if seen is not None:
                first = seen if first is None else first
                count["back"] += seen < newest
                newest = max(newest, seen)
                versions.add(seen)
            elapsed = time.monotonic() - begun
            if newest >= version or elapsed >= seconds:
                observation = {"first": first, "seen": seen, "versions": len(versions), "seconds": elapsed}
                return {**observation, **count, "longest_gone": longest_gone}
            time.sleep(0.0005)


STEPS: Mapping[str, Callable[..., Answer]] = {
    name: getattr(ProbeRunner, name)
    for name in (
        "hello", "time", "begin", "end", "remove", "clock", "write", "read", "lock", "unlock", "hold", "hammer",
        "race", "publish", "observe", "keep", "first_lock", "look", "update",
    )
}  # fmt: skip


def boot_id() -> str:
    return macos.boot_id() if macos.IS_MACOS else Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def parse_counter(text: object) -> int | None:
    """Return the number in the counter; None if the text is not a counter."""
    return int(text) if isinstance(text, str) and len(text) == COUNTER_WIDTH and text.isdigit() else None


def _lock_until(descriptor: int, how: str, mode: str, until: float) -> bool:
    """Try to lock until that time. Returns whether the lock was free. Raises OSError."""
    while not try_lock(descriptor, how, mode):
        if time.monotonic() >= until:
            return False
        time.sleep(_PAUSE)
    return True


def _await_start(start: Any) -> float:
    """Wait for a race's start by this node's clock and return it.

    If it is None or has passed, return the current time.
    """
    now = time.monotonic()
    if start is None:
        return now
    if isinstance(start, bool) or not isinstance(start, int | float) or not start <= now + MAX_START:
        raise BadValue(
            f"`start` must be a time on this node's monotonic clock, at most {MAX_START:g} s ahead"
        )
    _sleep_until(start)
    return max(float(start), now)


def _sleep_until(moment: float) -> None:
    """Wait until `moment`; poll for the last 0.5 ms, because an early start wins races."""
    while (left := moment - time.monotonic()) > 0:
        if left > _SPIN:
            time.sleep(left - _SPIN)


def _kill(process: subprocess.Popen[bytes]) -> None:
    with process:  # closes its pipes and waits for its end
        process.kill()
