"""Damage files of a node: flip a bit, cut off the end, or put an older version back.

Healing puts the good bytes back, unless the system has repaired, replaced or removed the damaged file.

Programs that every base system has (sh, dd, sha256sum …) change the files in place: inode, owner and time stay the
same, as after a disk error. A file is checked and written through the same descriptor, so a file that the system put in
its place meanwhile is not changed. Copies are kept in the node's state directory, `.laila-lab-kept/FAULT/NUMBER/`:
`good`, `bad`, and the `path`.
"""

from __future__ import annotations

import abc
import hashlib
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, NodeFault, NotHealed, Option
from laila.lab.faults.probes import ask
from laila.lab.faults.schedule import FaultSpec

KEPT = ".laila-lab-kept"
GONE = "gone"
"""In place of a digest: there is no such file."""

_BEGIN = """
cd "$1" && shift || exit 1
print() { sha256sum <"$1" | cut -c 1-64; }
size() { echo "$(($(wc -c <"$1")))"; }
"""
_LIST = """
IFS=
for file in $1; do
    [ -f "$file" ] && [ ! -L "$file" ] && [ -s "$file" ] && echo "$file"
done
true
"""
_NEWEST = """
IFS=
ls -td $1 2>/dev/null | head -n "$2"
"""
_DIGESTS = """
for file; do
    [ -f "$file" ] && print "$file" || echo gone
done
"""
_KEEP = """
umask 077
mkdir -p "$2" || exit 1
cp -p "$1" "$2/good" 2>/dev/null || { [ -e "$1" ] || exit 0; cp -p "$1" "$2/good"; } || exit 1
printf %s "$1" >"$2/path" && size "$2/good" && print "$2/good"
"""
_FLIP = """
cp -p "$1/good" "$1/bad" || exit 1
byte=$(dd if="$1/good" bs=1 skip="$2" count=1 2>/dev/null | od -An -tu1)
printf "\\\\$(printf %03o $(($byte ^ $3)))" | dd of="$1/bad" bs=1 seek="$2" conv=notrunc 2>/dev/null || exit 1
touch -r "$1/good" "$1/bad"
print "$1/bad"
"""
_CUT = """
cp -p "$1/good" "$1/bad" && truncate -s "$2" "$1/bad" && touch -r "$1/good" "$1/bad" && print "$1/bad"
"""
_AGE = 'cp -p "$2" "$1/bad" && print "$1/bad"'
_SWAP = """
[ -f "$3" ] && [ -f "$1" ] || { echo gone; exit; }
exec 3<>"$1" || exit 1
[ "$(print /proc/self/fd/3)" = "$2" ] || { echo other; exit; }
dd if="$3" of=/proc/self/fd/3 bs=1048576 conv=notrunc 2>/dev/null || exit 1
truncate -s "$(size "$3")" /proc/self/fd/3 || exit 1
touch -r "$3" /proc/self/fd/3
[ "$1" -ef /proc/self/fd/3 ] && print /proc/self/fd/3 || echo other
"""
_STILL = """
for kept in "$1"*/*/bad; do
    [ -f "$kept" ] || continue
    path=$(cat "${kept%/bad}/path")
    [ -f "$path" ] && [ "$(print "$path")" = "$(print "$kept")" ] && echo "$path"
done
true
"""
_FORGET = 'rm -rf "$1"; rmdir "${1%/*}" 2>/dev/null; true'
_COPIES = """
umask 077
into=$1; shift
mkdir -p "$into" || exit 1
number=0
for file; do
    cp -p "$file" "$into/$number" 2>/dev/null && print "$into/$number" || echo gone
    number=$((number + 1))
done
"""


class FileEdit(NamedTuple):
    """A file that is damaged, or will be. `path` and `kept` are relative to the node's state directory; `good` and
    `bad` are digests. The journal has it as a list.
    """

    node: str
    path: str
    kept: str
    good: str
    bad: str
    what: str


_FILES = "replica/*.maif"
_WATCHED = 64
"""Maximum number of files of a node that are copied: the last changed ones, which will soon change again."""
_TRIES = 10


class Damage(NodeFault):
    """Base class of faults that damage files."""

    files = Option(_FILES, "which files may be damaged: a pattern below the node's state directory")
    count = Option(1, "how many of them on each node", "", 1, 10_000)

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._hurt: list[FileEdit] = []
        if self.files.startswith("/") or ".." in self.files.split("/"):
            raise BadConfig(f"{spec}: files={self.files} is not below the state directory of a node")

    @classmethod
    def hindrance(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        """See Fault.hindrance. Without a replica, the default files do not exist."""
        topology = driver.topology
        if spec is None or "files" in spec.options or any(node.replicas for node in topology.nodes):
            return ""
        return f"the nodes of {topology.name} serve no replicas; say which files: {cls.kind}:files=PATTERN"

    def _facts(self) -> dict[str, Any]:
        return {"fault": self.id, "hurt": []}

    def _strike(self, name: str) -> None:
        """Choose files, copy them, create damaged versions, and put these in their place."""
        there = sorted(_ask(self.driver, name, _LIST, self.files))
        if not there:
            raise FaultHadNoEffect(f"{self.spec}: {name} has no file {self.files} that could be damaged")
        chosen = self.context.chance.sample(there, min(len(there), self.count))
        for number, path in enumerate(chosen):
            self._hurt_one(name, path, f"{KEPT}/{self.id}/{number}")

    def _hurt_one(self, name: str, path: str, kept: str, older: str = "") -> None:
        """Damage one file; try again if it is replaced meanwhile. Raises FaultHadNoEffect if it does not change."""
        for _ in range(_TRIES):
            # A node may move the file of the last try to quarantine at once, and then gets it from a peer again.
            size, good = self.until(
                lambda: _ask(self.driver, name, _KEEP, path, kept),
                FaultHadNoEffect,
                f"{path} of {name} to be there",
            )
            (bad,), what = self._spoil(name, kept, int(size), older)
            self._hurt.append(FileEdit(name, path, kept, good, bad, what))
            self.remember(hurt=list(self._hurt))
            if good != bad and _ask(self.driver, name, _SWAP, path, good, f"{kept}/bad") == [bad]:
                return
            self._hurt.pop()
        now = "is the same as before" if good == bad else "was replaced at that very moment"
        raise FaultHadNoEffect(f"{self.spec}: {path} of {name} {now}, {_TRIES} times")

    @abc.abstractmethod
    def _spoil(self, name: str, kept: str, size: int, older: str) -> tuple[list[str], str]:
        """Create `kept/bad` beside `kept/good`. Returns the line with its digest, and what is wrong with it."""

    def _of(self, name: str) -> list[FileEdit]:
        return [hurt for hurt in self._hurt if hurt.node == name]

    def _proof(self, name: str) -> str:
        """Report each file, and whether it is still damaged. `inject` has checked that each file changed."""
        if not (mine := self._of(name)):
            raise FaultHadNoEffect(f"{self.spec}: no file of {name} was touched")
        found = []
        for hurt, now in zip(mine, digests(self.driver, name, [hurt.path for hurt in mine]), strict=True):
            since = "" if now == hurt.bad else ", removed since" if now == GONE else ", replaced since"
            found.append(f"{hurt.path} of {name}: {hurt.what}, {hurt.good[:8]} became {hurt.bad[:8]}{since}")
        return "; ".join(found)

    def _proof_of_healing(self, name: str) -> str:
        """Check that no file has the bad bytes, of this fault or, when it was not injected here, of any."""
        mine = self._of(name)
        bad = _ask(self.driver, name, _STILL, f"{KEPT}/{self.id if self._hurt else ''}")
        now = digests(self.driver, name, [hurt.path for hurt in mine]) if mine else []
        bad += [hurt.path for hurt, digest in zip(mine, now, strict=True) if digest == hurt.bad]
        if bad:
            raise NotHealed(f"{self.spec}: {', '.join(sorted(set(bad)))} of {name}: still damaged")
        _forget(self.driver, name, self.id)  # not possible in `heal` while a node is down
        said = []
        for hurt, digest in zip(mine, now, strict=True):
            by_system = "was removed by the system" if digest == GONE else "was replaced by the system"
            said.append(
                f"{hurt.path} of {name} {f'is {digest[:8]} again' if digest == hurt.good else by_system}"
            )
        return "; ".join(said) or f"{name} has 0 damaged files"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Put the good bytes back into files that still have the bad ones."""
        for record in facts.get("hurt", ()):
            _mend(driver, FileEdit(*record))
        for name in facts.get("nodes", ()):
            _forget(driver, name, facts["fault"])


class Flip(Damage, kind="flip"):
    """A bit of a node's file is flipped."""

    def _spoil(self, name: str, kept: str, size: int, older: str) -> tuple[list[str], str]:
        at, bit = self.context.chance.randrange(size), self.context.chance.randrange(8)
        bad = _ask(self.driver, name, _FLIP, kept, str(at), str(1 << bit))
        return bad, f"bit {bit} of byte {at} of {size} flipped"


class Truncate(Damage, kind="truncate"):
    """The end of a node's file is cut off."""

    def _spoil(self, name: str, kept: str, size: int, older: str) -> tuple[list[str], str]:
        left = self.context.chance.randrange(size)
        return _ask(self.driver, name, _CUT, kept, str(left)), f"cut from {size} bytes to {left}"


class Rollback(Damage, kind="rollback"):
    """An older version of a node's file is put back."""

    after = Option(1.0, "how old the version is at least", " s", 0.0, 3600)
    _age = 0.0

    def _strike(self, name: str) -> None:
        """Copy files, wait, and put back old versions of files that have changed since."""
        watched = sorted(_ask(self.driver, name, _NEWEST, self.files, str(_WATCHED)))
        old = f"{KEPT}/{self.id}/old"
        began = time.monotonic()
        were = _ask(self.driver, name, _COPIES, old, *watched) if watched else []
        time.sleep(self.after)
        changed: list[int] = []

        def enough() -> bool:
            now = digests(self.driver, name, watched) if watched else []
            pairs = enumerate(zip(were, now, strict=True))
            changed[:] = [n for n, (was, is_) in pairs if GONE not in (was, is_) and was != is_]
            return len(changed) >= self.count

        what = f"{self.count} of the {len(watched)} files {self.files} of {name} to change"
        self.until(enough, FaultHadNoEffect, what)
        for number in self.context.chance.sample(changed, self.count):
            self._age = time.monotonic() - began
            self._hurt_one(name, watched[number], f"{KEPT}/{self.id}/{number}", f"{old}/{number}")

    def _spoil(self, name: str, kept: str, size: int, older: str) -> tuple[list[str], str]:
        return _ask(self.driver, name, _AGE, kept, older), f"put back as it was {self._age:.1f} s before"


def digests(driver: Driver, node: str, paths: Sequence[str]) -> list[str]:
    """The SHA-256 of each file, GONE for missing ones. Works also when the node does not run."""
    if driver.state(node) is NodeState.RUNNING:
        return _ask(driver, node, _DIGESTS, *paths)
    found = []
    for path in paths:
        try:
            found.append(hashlib.sha256(driver.read(node, path)).hexdigest())
        except LabError:
            found.append(GONE)
    return found


def _mend(driver: Driver, hurt: FileEdit) -> None:
    """Write the good bytes into the file if it is the bad one. When the node does not run, the file is written anew."""
    if driver.state(hurt.node) is NodeState.RUNNING:
        _ask(driver, hurt.node, _SWAP, hurt.path, hurt.bad, f"{hurt.kept}/good")
    elif digests(driver, hurt.node, [hurt.path]) == [hurt.bad]:
        driver.write(hurt.node, hurt.path, driver.read(hurt.node, f"{hurt.kept}/good"))


def _forget(driver: Driver, node: str, fault: str) -> None:
    """Remove the copies of a fault. Does nothing when the node does not run."""
    if driver.state(node) is NodeState.RUNNING:
        _ask(driver, node, _FORGET, f"{KEPT}/{fault}")


def _ask(driver: Driver, node: str, script: str, *words: str) -> list[str]:
    """Run a script in the node's state directory and return its lines. Raises LabError with the reason."""
    return ask(driver, node, "work on files", _BEGIN + script, driver.state_path(node), *words)
