"""Damage files of a node: flip a bit, cut off the end, or put an older version back.

Healing puts the good bytes back, unless the system has changed or removed the damaged part.

Programs that every base system has (sh, dd, sha256sum …) change the files in place: inode, owner and time stay the
same, as after a disk error. A file is read and written through one descriptor, so a file that the system put in its
place meanwhile is not changed. The node need not run.

Only a region of a file is compared, so that a log may grow meanwhile: `span` bytes from the offset `from`, or without
`span` all up to the end. The damage begins at the offset `at`. The node's state directory has these numbers (`place`),
the file's `path`, and the region before and after (`good`, `bad`) in `.laila-lab-kept/FAULT/NUMBER/`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from laila.errors import BadConfig
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Pausing
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, NodeFault, NotHealed, Option
from laila.lab.faults.probes import ask
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.supervisor import until

KEPT = ".laila-lab-kept"
GONE = "gone"
"""In place of a digest: there is no such file."""

_BEGIN = """
cd "$1" && shift || exit 1
umask 077
file=/proc/self/fd/3
digest() { sha256sum | cut -c 1-64; }
size() { echo "$(($(wc -c <"$1")))"; }
open() {
    [ -f "$path" ] || return 1
    command exec 3<"$path" || { [ -e "$path" ] && exit 1; return 1; }
}
bytes() { tail -c "+$(($2 + 1))" "$1" | if [ "$3" ]; then head -c "$3"; else cat; fi; }
region() { bytes $file "$from" "$span"; }
put() {
    [ "$span" ] && touch -r $file "$1"
    bytes "$1" $((at - from)) "${span:+1}" |
        { dd bs=1 seek="$at" count=0 conv=notrunc 2>/dev/null && cat; } 1<>$file || exit 1
    [ "$span" ] || truncate -s $((from + $(size "$1"))) $file || exit 1
    touch -r "$1" $file
}
damaged() {
    [ -f "$kept/place" ] && read -r from at span <"$kept/place" && path=$(cat "$kept/path") && open &&
        [ "$(region | digest)" = "$(digest <"$kept/bad")" ]
}
"""
"""Functions for all scripts. `put` writes a copy of the region into the file: one byte if the region has a span, and
else all up to the end. Its `dd` only seeks.
"""
_LIST = """
IFS=
for path in $1; do
    [ -f "$path" ] && [ ! -L "$path" ] && [ -s "$path" ] && echo "$path"
done
true
"""
_NEWEST = """
IFS=
ls -td $1 2>/dev/null | head -n "$2"
"""
_OPEN = """
path=$1 kept=$2 span=
open && [ -s $file ] || exit 0
rm -rf "$kept" && mkdir -p "$kept" || exit 1
keep() { region >"$kept/good" && touch -r $file "$kept/good" || exit 1; }
"""
_CHOOSE = """
nonzero() { bytes $file "$1" "$2" | tr -d '\\000' | wc -c; }
total=$(size $file)
[ $total -gt 0 ] || exit 0
at=$(($3 % total))
if [ $(nonzero $at 64) -eq 0 ] && count=$(nonzero 0 $total) && [ $count -gt 0 ]; then
    skip=$(($3 % count)) at=0 length=$total
    while [ $length -gt 1 ]; do
        half=$((length / 2))
        count=$(nonzero $at $half)
        if [ $skip -lt $count ]; then
            length=$half
        else
            skip=$((skip - count)) at=$((at + half)) length=$((length - half))
        fi
    done
fi
from=$((at > 256 ? at - 256 : 0))
"""
"""Chooses an offset by the random number $3. If it is in a run of zeros, bisection finds a random byte that is not
zero: logs are often preallocated, and damage to their unused parts would show nothing.
"""
_FLIP = """
span=$(((at + 256 < total ? at + 256 : total) - from))
keep
byte=$(bytes "$kept/good" $((at - from)) 1 | od -An -tu1)
[ "$byte" ] || exit 0
cp "$kept/good" "$kept/bad" || exit 1
printf "\\\\$(printf %03o $(($byte ^ 1 << $4)))" |
    dd of="$kept/bad" bs=1 seek=$((at - from)) conv=notrunc 2>/dev/null || exit 1
what="bit $4 of byte $at of $total flipped"
"""
_CUT = """
keep
head -c $((at - from)) "$kept/good" >"$kept/bad" && touch -r $file "$kept/bad" || exit 1
what="cut from $((from + $(size "$kept/good"))) bytes to $at"
"""
_AGE = """
from=0 at=0
keep
cp -p "$3" "$kept/bad" || exit 1
what="put back as it was $4 s before"
"""
_APPLY = """
printf %s "$path" >"$kept/path" && echo "$from $at $span" >"$kept/place" || exit 1
put "$kept/bad"
length=$(size "$kept/good") good=$(digest <"$kept/good") bad=$(digest <"$kept/bad")
[ "$path" -ef $file ] && [ $good != $bad ] || exit 0
[ "$(region | digest)" = $bad ] || [ "$(bytes $file $from $length | digest)" != $good ] || exit 0
printf '%s\\n' "$from" "$span" "$length" "$good" "$bad" "$what"
"""
"""Prints the fields of `FileEdit` if the file is damaged now. A log that was cut may have grown again already."""
_LOOK = """
while [ $# -gt 0 ]; do
    path=$1 from=$2 span=$3
    if open; then echo "$(region | digest) $(bytes $file "$from" "$4" | digest)"; else echo gone gone; fi
    shift 4
done
"""
_STILL = 'for kept in "$1"*/*; do damaged && echo "$path"; done; true'
_MEND = """
for kept in "$1"/*; do damaged && put "$kept/good"; done
rm -rf "$1"; rmdir "${1%/*}" 2>/dev/null; true
"""
_DIGESTS = "for path; do if open; then digest <$file; else echo gone; fi; done"
_COPIES = """
into=$1; shift
mkdir -p "$into" || exit 1
number=0
for path; do
    cp -p "$path" "$into/$number" 2>/dev/null && digest <"$into/$number" || echo gone
    number=$((number + 1))
done
"""


class FileEdit(NamedTuple):
    """A damaged region of a file, in the words of the scripts. `path` is relative to the node's state directory.
    `length` is the size of the good region; `good` and `bad` are digests.
    """

    path: str
    offset: str
    span: str
    length: str
    good: str
    bad: str
    what: str


_WATCHED = 64
"""Maximum number of files of a node that are copied: the last changed ones, which will soon change again."""
_DAMAGED, _INTACT, _CHANGED, _REMOVED = "damaged", "intact", "changed", "removed"


class Damage(NodeFault):
    """Base class of faults that damage files."""

    files = Option("", "the files to damage, as a pattern below the state directory; by default `data_files`")
    count = Option(1, "how many of them on each node", "", 1, 10_000)
    damages_files = True

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._edits: dict[str, list[FileEdit]] = {name: [] for name in self.nodes}
        self._not_started: set[str] = set()
        """The nodes that have been down since they were damaged."""
        self._pattern = self.files or context.driver.topology.data_files
        if self._pattern.startswith("/") or ".." in self._pattern.split("/"):
            raise BadConfig(f"{spec}: files={self._pattern} is not below the state directory of a node")

    @classmethod
    def hindrance(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        """The files must be named, by the fault or by the topology."""
        if spec is None or "files" in spec.options or driver.topology.data_files:
            return ""
        return f"the topology has no `data_files`; name the files: {cls.kind}:files=PATTERN"

    def _facts(self) -> dict[str, Any]:
        return {"fault": self.id}

    def _inject_into(self, name: str) -> None:
        """Choose files and damage them. If they come and go too quickly, pause the node while it has some."""
        if self.driver.state(name) is NodeState.EXITED:
            self._not_started.add(name)
        if self._damage_some(name, self._before[name]):
            return
        if self.driver.state(name) is NodeState.RUNNING:
            self.remember(paused=name)
            self.context.set_full_speed(True)
            try:
                self._damage_some(name, self.pause_with_files(name))
            finally:
                self.context.set_full_speed(False)
            resume_if_paused(self.driver, name)
            self.remember(paused="")
        if not self._edits[name]:
            raise FaultHadNoEffect(f"{self.spec}: {name} has no file {self._pattern} that could be damaged")

    def _measure_before(self, name: str) -> list[str]:
        """The files that may be damaged."""
        return _ask(self.driver, name, _LIST, self._pattern)

    def pause_with_files(self, name: str) -> list[str]:
        """Pause a running node at a moment at which it has files to damage, and return them. A segment of a log may
        exist for half a second only. Without any in time, or if the driver cannot pause, the node goes on running.
        """

        def caught() -> list[str]:
            if not (found := self._measure_before(name)) or unsupported_reason(self.driver, Pausing):
                return found
            self.driver.require(Pausing).pause(name)
            found = []
            try:
                found = self._measure_before(name)
            finally:
                if not found:
                    self.driver.require(Pausing).resume(name)
            return found

        return until(caught, self.context.proof_timeout, every=0.1)

    def _damage_some(self, name: str, paths: Sequence[str]) -> bool:
        """Damage as many of these files as are still missing. Returns False without any, and when one got away."""
        edits = self._edits[name]
        there = sorted(set(paths) - {edit.path for edit in edits})
        chosen = self.context.rng.sample(there, min(len(there), self.count - len(edits)))
        return bool(chosen) and all([self._damage(name, path, *self._script()) for path in chosen])

    def _script(self) -> Sequence[str]:
        """The script that makes `good` and `bad` of a file, and its arguments from $3 on. Subclasses have this, or a
        `_inject_into` of their own.
        """
        raise NotImplementedError

    def _damage(self, name: str, path: str, script: str, *words: str) -> bool:
        """Damage one file. Returns False if it was replaced or removed meanwhile, or did not change."""
        edits = self._edits[name]
        kept = f"{KEPT}/{self.id}/{len(edits)}"
        if fields := _ask(self.driver, name, _OPEN + script + _APPLY, path, kept, *words):
            edits.append(FileEdit(path, *fields))
        return bool(fields)

    def _states(self, name: str) -> list[tuple[FileEdit, str]]:
        """Each damaged region of a node, and its state now."""
        edits, found = self._edits[name], []
        words = [word for edit in edits for word in (edit.path, edit.offset, edit.span, edit.length)]
        for edit, line in zip(edits, _ask(self.driver, name, _LOOK, *words), strict=True):
            region, same_length = line.split()
            other = _INTACT if same_length == edit.good else _CHANGED
            found.append((edit, {edit.bad: _DAMAGED, GONE: _REMOVED}.get(region, other)))
        return found

    def _proof(self, name: str) -> str:
        """Report each file, and whether it is still damaged. `inject` has checked that each file changed."""
        if not self._edits[name]:
            raise FaultHadNoEffect(f"{self.spec}: no file of {name} was touched")
        return "; ".join(
            f"{edit.path} of {name}: {edit.what}, {edit.good[:8]} became {edit.bad[:8]}"
            + {_DAMAGED: "", _INTACT: ", repaired since"}.get(state, f", {state} since")
            for edit, state in self._states(name)
        )

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        self._not_started -= set(restarted)
        return ()

    def prove_again(self, masked: Mapping[str, str]) -> str:
        """Report each file. A repair by the system is no error: it shows that the damage was noticed."""

        def proof(name: str) -> str:
            if name in masked:
                return f"{name} cannot be measured during {masked[name]}"
            states = ", ".join(f"{edit.path} of {name} is {state}" for edit, state in self._states(name))
            return states + f", but {name} was down all the time" * (name in self._not_started)

        return "; ".join(map(proof, self.nodes))

    def _proof_of_healing(self, name: str) -> str:
        """Check that no file has the bad bytes, of this fault or, when it was not injected here, of any."""
        states = self._states(name) if self._edits[name] else []
        bad = [edit.path for edit, state in states if state == _DAMAGED]
        if bad := bad if states else _ask(self.driver, name, _STILL, f"{KEPT}/"):
            raise NotHealed(f"{self.spec}: {', '.join(sorted(set(bad)))} of {name}: still damaged")
        said = [
            f"{edit.path} of {name} "
            + (f"is {edit.good[:8]} again" if state == _INTACT else f"was {state} by the system")
            for edit, state in states
        ]
        return "; ".join(said) or f"{name} has 0 damaged files"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Put the good bytes back into files that still have the bad ones, and remove the copies."""
        if facts.get("paused"):
            resume_if_paused(driver, facts["paused"])
        for name in facts.get("nodes", ()):
            if driver.state(name) is not NodeState.ABSENT:
                _ask(driver, name, _MEND, f"{KEPT}/{facts['fault']}")


class Flip(Damage, kind="flip"):
    """A bit of a node's file is flipped."""

    def _script(self) -> Sequence[str]:
        rng = self.context.rng
        return _CHOOSE + _FLIP, str(rng.getrandbits(60)), str(rng.randrange(8))


class Truncate(Damage, kind="truncate"):
    """The end of a node's file is cut off."""

    def _script(self) -> Sequence[str]:
        return _CHOOSE + _CUT, str(self.context.rng.getrandbits(60))


class Rollback(Damage, kind="rollback"):
    """An older version of a node's file is put back."""

    after = Option(1.0, "how old the version is at least", " s", 0.0, 3600)

    def _inject_into(self, name: str) -> None:
        """Copy files, wait, and put back old versions of files that have changed since."""
        if not self._before[name]:
            raise FaultHadNoEffect(
                f"{self.spec}: {name} has no file {self._pattern} that could be rolled back"
            )
        watched = sorted(_ask(self.driver, name, _NEWEST, self._pattern, str(_WATCHED)))
        old, edits = f"{KEPT}/{self.id}/old", self._edits[name]
        began = time.monotonic()
        were = _ask(self.driver, name, _COPIES, old, *watched)
        time.sleep(self.after)

        def done() -> bool:
            pairs = enumerate(zip(were, _ask(self.driver, name, _DIGESTS, *watched), strict=True))
            changed = [number for number, (was, now) in pairs if GONE not in (was, now) and was != now]
            changed = [number for number in changed if watched[number] not in {edit.path for edit in edits}]
            if len(changed) >= (missing := self.count - len(edits)):
                for number in self.context.rng.sample(changed, missing):
                    age = f"{time.monotonic() - began:.1f}"
                    self._damage(name, watched[number], _AGE, f"{old}/{number}", age)
            return len(edits) == self.count

        what = f"{self.count} of the {len(watched)} files {self._pattern} of {name} to change"
        self.until(done, FaultHadNoEffect, what)


def resume_if_paused(driver: Driver, node: str) -> None:
    if driver.state(node) is NodeState.PAUSED:
        driver.require(Pausing).resume(node)


def _ask(driver: Driver, node: str, script: str, *words: str) -> list[str]:
    """Run a script in the state directory of a node, running or not, and return its lines. Raises LabError."""
    place = driver.files.state_path(node)
    return ask(driver, node, "work on files", _BEGIN + script, place, *words, at_state=True)
