"""The verdict about a volume: SAFE, UNSAFE or UNKNOWN, with the evidence, stored on the volume itself.

A check stores its verdict at `PATH/.laila/volume.json`, together with the identities of the checked mounts; a store on
another mount ignores it. Without a check, only file systems that a single kernel uses count as SAFE. An unreadable file
counts as no verdict.

Stale reads are refused with any lock service: a writer that reads an old version under a perfect lock overwrites the
newer one.
"""

from __future__ import annotations

import json
import os
import threading
import time
import warnings
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from laila.errors import BadValue, UnsafeVolume
from laila.system.files.durable_files import closing
from laila.system.files.mounts import Mount, mount_of
from laila.system.files.revalidation import revalidate
from laila.system.forks import unlocked_in_child
from laila.system.tables import build

SAFE, UNSAFE, UNKNOWN = "SAFE", "UNSAFE", "UNKNOWN"
OK, BAD, NOTE = "ok", "bad", "note"
LAILA, FILE = ".laila", "volume.json"
ONE_KERNEL = "this is one kernel, and no evidence for a network volume"
STALE_OPTIONS = ("nocto", "cache=loose")
"""Mount options with which opening a file does not ask the server whether it has changed (nfs(5), mount.cifs(8))."""
MOUNT_OPTIONS, NEW_NAMES = "mount options", "new names"
STALE_CHECKS = ("read-after-write", "rename", "replace", "one volume", MOUNT_OPTIONS, NEW_NAMES)
"""The name suffixes of the checks whose failure means stale or missing data, regardless of locks."""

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
        """Whether `mount` is one of the checked mounts."""
        return mount.identity in {checked.identity for checked in (self.mount, *self.mounts)}

    def __str__(self) -> str:
        return f"{self.answer}: {self.reason}"

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, value: object) -> VolumeVerdict:
        """Parse the result of `to_dict`. Raises BadValue for anything else."""
        return build(cls, value, "the verdict", others=True, defaults=False)


def stale_option(mount: Mount) -> str:
    """Return the option with which this mount reads old files whatever a program does, or "" if it has none."""
    return next((option for option in mount.options if option in STALE_OPTIONS), "")


def assess(path: str | os.PathLike[str]) -> VolumeVerdict:
    """Return the verdict about the volume at `path` without other nodes.

    Raises StorageError when its mount is unknown.
    """
    verdict, why_not = find_verdict(path)
    if verdict is not None:
        return verdict
    mount = mount_of(path)
    if mount.one_kernel:
        layer = ", a container's own layer that no other sees" if mount.fstype == "overlay" else ""
        reason = f"{mount.fstype}{layer}: {ONE_KERNEL}"
        return VolumeVerdict(SAFE, reason, (), mount, at=time.time(), one_kernel=True)
    if option := stale_option(mount):
        reason = (
            f"it is mounted with {option}, so this machine may read old files; mount it without that option"
        )
        return VolumeVerdict(UNSAFE, reason, (Evidence(MOUNT_OPTIONS, BAD, reason),), mount, at=time.time())
    reason = (
        f"{mount.fstype} may or may not support locks{f' ({why_not})' if why_not else ''}; "
        f"run `laila volume check {os.fspath(path)} --with NODE` from two nodes"
    )
    return VolumeVerdict(UNKNOWN, reason, (), mount, at=time.time())


def find_verdict(path: str | os.PathLike[str]) -> tuple[VolumeVerdict | None, str]:
    """Return the stored verdict about the mount of `path`, or None and the reason why an existing file does not count.

    The file is looked for in `path` and then in its parents, up to the mount point. Above `path` a file counts only if
    it belongs to root, to this user or to the owner of its directory. Raises StorageError when the mount cannot be
    determined.
    """
    mount = mount_of(path)
    start, why_not = Path(path).resolve(), ""
    for parent in (start, *start.parents):
        if not parent.is_relative_to(mount.point or "/"):
            break
        revalidate(parent / LAILA / FILE, mount.fstype)
        try:
            verdict = _read(parent, above=parent != start)
        except FileNotFoundError:
            continue
        except (OSError, ValueError, RecursionError) as error:
            why_not = f"{parent / LAILA / FILE} is ignored: {error}"
            continue
        if mount_of(parent).point != mount.point:
            break
        if verdict.applies_to(mount):
            return verdict, ""
        why_not = f"{parent / LAILA / FILE} describes another mount: {verdict.mount}, while this is {mount}"
    return None, why_not


def _read(parent: Path, *, above: bool) -> VolumeVerdict:
    """Read a verdict. Raises OSError, BadValue or ValueError; FileNotFoundError when there is none."""
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
    with closing(os.open(parent, flags)) as directory:
        with closing(os.open(LAILA, flags | os.O_NOFOLLOW, dir_fd=directory)) as laila:
            file = os.open(FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK, dir_fd=laila)
        with os.fdopen(file, "rb") as stream:
            owner = os.fstat(stream.fileno()).st_uid
            if above and owner not in (0, os.geteuid(), os.fstat(directory).st_uid):
                raise BadValue(f"its owner, user {owner}, does not own {parent}")
            data = stream.read(_MAX_BYTES + 1)
    if len(data) > _MAX_BYTES:
        raise BadValue(f"it has over {_MAX_BYTES} bytes")
    return VolumeVerdict.from_dict(json.loads(data))


warned_mounts: set[tuple[str, ...]] = set()
_mutex = unlocked_in_child(threading.Lock())


class UnprobedVolume(UserWarning):
    """Issued when a store or pool opens a network volume that `laila volume check` has not tested.

    It is then unknown whether locks exclude other nodes, and whether their writes are visible immediately.
    """


def check_volume(
    path: Path,
    *,
    has_lock_service: bool = False,
    example: str = "",
) -> VolumeVerdict:
    """Check that the volume at `path` is safe for a store or pool, and return the verdict.

    Warns once per process and volume if it has never been checked.

    Args:
        path: The directory of the store.
        has_lock_service: Whether the store uses a lock service instead of flock on the volume.
        example: Code that opens the same store with a lock service, for the error message, if it can have one.

    Raises:
        UnsafeVolume: Nodes are known to read stale files there, or the store relies on flock and it is known not to
            provide mutual exclusion.
    """
    verdict = assess(path)
    if verdict.stale:
        raise UnsafeVolume(
            f"{path} is a volume on which nodes silently overwrite each other's updates, whichever locks they use: "
            f"{verdict.reason}",
            reason="UNSAFE",
        )
    if verdict.answer == UNSAFE and not has_lock_service:
        remedy = "use a directory on another volume"
        if example:
            others = '"etcd://HOST:2379", "postgresql://HOST/DB", "kubernetes://NAMESPACE"'
            remedy = f"keep the files there, but lock elsewhere: {example}, or {others}"
        raise UnsafeVolume(
            f"{path} is a volume on which locks do not exclude ({verdict.reason}); {remedy}", reason="UNSAFE"
        )
    with _mutex:
        if verdict.answer != UNKNOWN or verdict.mount.identity in warned_mounts:
            return verdict
        warned_mounts.add(verdict.mount.identity)
    warnings.warn(
        f"it is not known whether {'' if has_lock_service else 'locks exclude other nodes and '}files of other nodes "
        f"appear at once on {path} ({verdict.mount}): run `laila volume check {path} --with NODE`",
        UnprobedVolume,
        stacklevel=3,
    )
    return verdict
