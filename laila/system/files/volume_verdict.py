"""The verdict about a volume: SAFE, UNSAFE or UNKNOWN, with the evidence, stored on the volume itself.

A check stores its verdict at `PATH/.laila/volume.json`, together with the checked mounts. SAFE counts only for those,
and UNSAFE for every mount like them. Without a check, only file systems that a single kernel uses count as SAFE, and
mount options can make one UNSAFE. An unreadable file counts as no verdict.

`VolumeGuard` is the one place that decides whether a volume may be used. Everything that relies on a file lock has one:
lock services, stores, agents, pools and replicas. A volume without a verdict is refused, unless the user has named it
in LAILA_UNCHECKED_VOLUMES.

Stale reads are refused with any lock service: a writer that reads an old version under a perfect lock overwrites the
newer one.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import stat
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, BadValue, StorageError, UnsafeVolume
from laila.system.display.formatting import plain
from laila.system.files.durable_files import closing
from laila.system.files.mounts import Mount, mount_of, nearest_existing
from laila.system.files.paths import local_path
from laila.system.files.revalidation import SMB, revalidate
from laila.system.runtime.interrupts import raise_if_interrupt
from laila.system.tables import build

SAFE = "SAFE"
UNSAFE = "UNSAFE"
UNKNOWN = "UNKNOWN"
OK = "ok"
BAD = "bad"
NOTE = "note"
LAILA = ".laila"
FILE = "volume.json"
UNCHECKED_ENV = "LAILA_UNCHECKED_VOLUMES"
ONE_KERNEL = "this is one kernel, and no evidence for a network volume"
STALE_OPTIONS = ("nocto", "cache=loose", "cache=singleclient", "cache=ro")
"""Mount options with which opening a file does not ask the server whether it has changed (nfs(5), mount.cifs(8))."""
LOCAL_LOCK_OPTIONS = (
    "nolock", "local_lock=all", "local_lock=flock", "local_lock=posix",  # NFSv3; NFSv4 drops them
    "nobrl",  # SMB
    "localflock", "noflock",  # Lustre
    "localflocks",  # GFS2, OCFS2
    "mfsnobsdlocks", "mfsnoposixlocks",  # MooseFS
)  # fmt: skip
"""Mount options with which locks do not reach other machines."""
CACHE_OPTIONS = "cache options"
LOCK_OPTIONS = "lock options"
NEW_NAMES = "new names"
STALE_CHECKS = ("read-after-write", "rename", "replace", "one volume", CACHE_OPTIONS, NEW_NAMES)
"""The name suffixes of the checks whose failure means stale or missing data, regardless of locks."""

RECHECK_INTERVAL = 1.0
"""Seconds after which a guard reads the verdict again. On a slow volume it waits longer, by `_MAX_SHARE`."""
_MAX_SHARE = 0.02
"""The largest share of a program's time that goes to reading verdicts."""
MAX_RECHECK_INTERVAL = 10.0
"""The longest time between two readings of the verdicts, in seconds."""
_MAX_BYTES = 1 << 20
_ANSWERS = (SAFE, UNSAFE, UNKNOWN)
_OUTCOMES = (OK, BAD, NOTE, "unknown")


@dataclass(frozen=True, slots=True)
class Evidence:
    """One result of a check.

    Attributes:
        check: The name of the trial, such as "flock".
        outcome: "ok", "bad" (which makes the volume UNSAFE), "unknown" (inconclusive) or "note".
        text: What was done and observed.
        numbers: The measurements, for programs.
    """

    check: str
    outcome: str
    text: str
    numbers: Mapping[str, float | int | str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.outcome not in _OUTCOMES:
            raise BadValue(
                f"the outcome of a check must be one of {', '.join(_OUTCOMES)}, not {self.outcome!r}"
            )


def exclusion_checks(how: str) -> set[str]:
    """Return the checks whose failure means that this kind of lock does not exclude."""
    return {how, f"{how} hammer", f"{how} holder killed"}


def shows_stale(evidence: Iterable[Evidence]) -> bool:
    """Whether reads were stale, or counts were lost under locks that did exclude."""
    bad = {line.check for line in evidence if line.outcome == BAD}
    return any(check.endswith(STALE_CHECKS) for check in bad) or any(
        f"{how} counter" in bad and not bad & exclusion_checks(how) for how in ("flock", "fcntl")
    )


@dataclass(frozen=True, slots=True)
class VolumeVerdict:
    """The result of checking a volume, or of judging it by its file system type alone.

    Attributes:
        answer: "SAFE", "UNSAFE" or "UNKNOWN".
        reason: One sentence that explains the answer and suggests a remedy.
        evidence: The results of the trials.
        mount: The first node's mount.
        nodes: The names of the nodes.
        at: The time of the check, in seconds since the epoch.
        one_kernel: Whether all nodes ran on one kernel.
        mounts: The mounts of all nodes.
    """

    answer: str
    reason: str
    evidence: tuple[Evidence, ...]
    mount: Mount
    nodes: tuple[str, ...] = ()
    at: float = 0.0
    one_kernel: bool = False
    mounts: tuple[Mount, ...] = ()

    def __post_init__(self) -> None:
        if self.answer not in _ANSWERS:
            raise BadValue(f"a verdict must be one of {', '.join(_ANSWERS)}, not {self.answer!r}")

    @property
    def stale(self) -> bool:
        """Whether a node read something other than what another had written: locks do not help against that."""
        return shows_stale(self.evidence)

    def applies_to(self, mount: Mount) -> bool:
        """Whether this verdict counts for `mount`, given that it was found there."""
        mounts = (self.mount, *self.mounts)
        if self.answer != UNSAFE:
            return mount.identity in {checked.identity for checked in mounts}
        # A failure stands until a check passes, unless it came from an option that this mount may no longer have.
        shows_options = not mount.fstype.startswith("fuse")
        by_option = shows_options and any(map(option_evidence, mounts))
        return any(
            mount.fstype == checked.fstype and (not by_option or mount.options == checked.options)
            for checked in mounts
        )

    def __str__(self) -> str:
        return f"{self.answer}: {self.reason}"

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, value: object) -> VolumeVerdict:
        """Parse the result of `to_dict`. Raises BadValue for anything else."""
        return build(cls, value, "the verdict", others=True, defaults=False)


def option_evidence(mount: Mount, subject: str = "it") -> list[Evidence]:
    """Return what the options of a mount say against it, whatever a trial would show."""
    evidence = []
    # Under leases, renames fail and reads are stale with some clients, whichever locks are used.
    needs_nolease = mount.fstype in SMB and "nolease" not in mount.options
    remedy = "add nolease in any case, and mount" if needs_nolease else "mount"
    for check, harmful, effect in (
        (CACHE_OPTIONS, STALE_OPTIONS, "so it may serve old files"),
        (LOCK_OPTIONS, LOCAL_LOCK_OPTIONS, "so its locks do not reach other machines"),
    ):
        if option := next((option for option in harmful if option in mount.options), ""):
            text = f"{subject} is mounted with {option}, {effect}; {remedy} it without that option"
            evidence.append(Evidence(check, BAD, text))
    return evidence


def assess(path: str | os.PathLike[str]) -> VolumeVerdict:
    """Return the verdict about the volume at `path` without other nodes.

    Raises StorageError when its mount is unknown.
    """
    mount = mount_of(local_path(path, "a volume"))
    verdict, why_not = find_verdict(path, mount)
    evidence = option_evidence(mount)
    if verdict is not None and (verdict.answer == UNSAFE or not evidence):
        return verdict
    if mount.one_kernel:
        layer = ", a container's own layer that no other sees" if mount.fstype == "overlay" else ""
        reason = f"{mount.fstype}{layer}: {ONE_KERNEL}"
        return VolumeVerdict(SAFE, reason, (), mount, at=time.time(), one_kernel=True)
    if evidence:
        reason = evidence[0].text if shows_stale(evidence) else f"{evidence[0].text}, or use a lock service"
        return VolumeVerdict(UNSAFE, reason, tuple(evidence), mount, at=time.time())
    reason = (
        f"{mount.fstype} may or may not support locks{f' ({why_not})' if why_not else ''}; "
        f"run {_check_command(Path(path))} from two nodes"
    )
    return VolumeVerdict(UNKNOWN, reason, (), mount, at=time.time())


def find_verdict(
    path: str | os.PathLike[str], mount: Mount | None = None
) -> tuple[VolumeVerdict | None, str]:
    """Return the stored verdict about the mount of `path`, or None and the reason why an existing file does not count.

    The file is looked for in `path` and in its parents, up to the mount point, and the newest counts. Raises
    StorageError when `mount` is not given and cannot be determined.
    """
    mount = mount or mount_of(path)
    start = Path(path).resolve()
    why_not = ""
    verdicts = []
    for parent in (start, *start.parents):
        if not parent.is_relative_to(mount.point or "/"):
            break
        revalidate(parent / LAILA / FILE, mount.fstype)
        try:
            verdict, by_stranger = _read(parent)
        except FileNotFoundError:
            continue
        except (OSError, ValueError, RecursionError) as error:
            raise_if_interrupt(error)
            why_not = f"{parent / LAILA / FILE} is ignored: {error}"
            continue
        if mount_of(parent).point != mount.point:
            break
        # On a network volume, a failed check counts whoever ran it: a needless refusal is the lesser harm.
        if by_stranger and parent != start and (mount.one_kernel or verdict.answer != UNSAFE):
            why_not = f"{parent / LAILA / FILE} is ignored: it belongs to an unrelated user"
        elif verdict.applies_to(mount):
            verdicts.append(verdict)
        else:
            why_not = (
                f"{parent / LAILA / FILE} describes another mount: {verdict.mount}, while this is {mount}"
            )
    return (max(verdicts, key=lambda verdict: verdict.at), "") if verdicts else (None, why_not)


def _read(parent: Path) -> tuple[VolumeVerdict, bool]:
    """Return a verdict, and whether a stranger wrote it.

    Raises OSError, BadValue or ValueError; FileNotFoundError when there is none.
    """
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
    with closing(os.open(parent, flags)) as directory:
        with closing(os.open(LAILA, flags | os.O_NOFOLLOW, dir_fd=directory)) as laila:
            file = os.open(FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK, dir_fd=laila)
        with os.fdopen(file, "rb") as stream:
            by_stranger = _is_by_stranger(os.fstat(stream.fileno()), os.fstat(directory))
            data = stream.read(_MAX_BYTES + 1)
    if len(data) > _MAX_BYTES:
        raise BadValue(f"it has over {_MAX_BYTES} bytes")
    return VolumeVerdict.from_dict(json.loads(data)), by_stranger


def _is_by_stranger(file: os.stat_result, directory: os.stat_result) -> bool:
    """Whether an unrelated user put a file into a directory like /tmp, where users have no power over each other."""
    return (
        bool(directory.st_mode & stat.S_ISVTX)
        and file.st_uid not in (0, os.geteuid(), directory.st_uid)
        and file.st_gid not in (os.getegid(), *os.getgroups())
    )


def _check_command(path: Path) -> str:
    return f"`laila volume check {shlex.quote(str(nearest_existing(path)))} --with NODE`"


def _is_allowed_unchecked(path: Path) -> bool:
    """Whether `path` is in a directory that the user has named as needing no check. Raises BadConfig."""
    names = filter(None, os.environ.get(UNCHECKED_ENV, "").split(","))
    directories = [local_path(name, UNCHECKED_ENV) for name in names]
    if not all(directory.is_absolute() for directory in directories):
        raise BadConfig(f"{UNCHECKED_ENV} must list absolute paths, such as /mnt/one,/mnt/two")
    real = Path(os.path.realpath(path))
    return any(real.is_relative_to(os.path.realpath(directory)) for directory in directories)


class VolumeGuard:
    """Refuses a volume that is not known to be safe, also if a check fails while it is in use. Thread-safe.

    Args:
        path: The directory that is used. It may be missing.
        file_locks: Whether its user relies on file locks there, rather than on a lock service.
        example: Code that does the same with a lock service, if there is such code, for the error message.

    Raises:
        BadConfig: LAILA_UNCHECKED_VOLUMES is invalid.
    """

    def __init__(self, path: Path, *, file_locks: bool = True, example: str = "") -> None:
        self._path = path
        self._file_locks = file_locks
        self._example = example
        self._needs_check = not _is_allowed_unchecked(path)
        self._accepted: tuple[str, str] | None = None
        """The type and the source of the volume, if it was accepted at the last look."""
        self._refusal = ""
        self._due = 0.0

    def admit(self) -> None:
        """Check a volume at its first use, as `require` does. Raises StorageError if its mount cannot be determined."""
        self._assess()
        self.require()

    def require(self) -> None:
        """Raise UnsafeVolume unless nodes are known to read fresh files, and file locks to exclude if they are used."""
        if refusal := self.refusal():
            raise UnsafeVolume(refusal, reason="UNSAFE", executed="no")

    def refusal(self) -> str:
        """Return the message of `require`'s error, or "". This is cheap enough for every acquisition of a lock."""
        if time.monotonic() >= self._due:
            # After an error the last verdict stands, and the caller meets that error itself.
            with contextlib.suppress(StorageError):
                self._assess()
        return self._refusal

    def _assess(self) -> None:
        began = time.monotonic()
        verdict = assess(self._path)
        self._refusal = plain(self._refusal_if_unsafe(verdict) or self._refusal_if_unchecked(verdict))
        self._accepted = None if self._refusal else (verdict.mount.fstype, verdict.mount.source)
        ended = time.monotonic()
        slow = 0.0 if verdict.mount.one_kernel else (ended - began) / _MAX_SHARE
        self._due = ended + min(max(RECHECK_INTERVAL, slow), MAX_RECHECK_INTERVAL)

    def _refusal_if_unsafe(self, verdict: VolumeVerdict) -> str:
        again = ""
        if verdict.nodes:
            again = (
                f". This verdict is in {LAILA}/{FILE} in that directory or above it. Once the volume is repaired, run "
                "`laila volume check` again there; if the files were copied from another volume, delete that file"
            )
        if verdict.stale:
            return (
                f"{self._path} is a volume on which nodes silently overwrite each other's updates, whichever locks "
                f"they use: {verdict.reason}{again}"
            )
        if verdict.answer != UNSAFE or not self._file_locks:
            return ""
        remedy = "this needs file locks, so use a directory on another volume"
        if self._example:
            others = '"etcd://HOST:2379", "postgresql://HOST/DB?pool=laila", "kubernetes://NAMESPACE"'
            remedy = f"to lock elsewhere, write {self._example}, or {others}"
        return f"{self._path} is a volume on which locks do not exclude ({verdict.reason}); {remedy}{again}"

    def _refusal_if_unchecked(self, verdict: VolumeVerdict) -> str:
        only_by_options = [line.check for line in verdict.evidence] == [LOCK_OPTIONS]
        is_unchecked = verdict.answer == UNKNOWN or only_by_options
        # A verdict cannot be read while its file server is away. That is no reason to end the holds.
        was_accepted = self._accepted == (verdict.mount.fstype, verdict.mount.source)
        if not is_unchecked or was_accepted or not self._needs_check:
            return ""
        locks = "locks exclude other nodes and " if self._file_locks else ""
        _, why_not = find_verdict(self._path, verdict.mount)
        ignored = f" ({why_not})" if why_not else ""
        return (
            f"it is not known whether {locks}files of other nodes appear at once on {self._path}, which is on "
            f"{verdict.mount}{ignored}; run {_check_command(self._path)} once, with a node on each machine that uses "
            f"it. If only this mount is ever used, set {UNCHECKED_ENV}={shlex.quote(verdict.mount.point)} instead"
        )
