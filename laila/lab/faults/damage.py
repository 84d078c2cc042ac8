"""Faults that corrupt a node's files: flip a bit, truncate a file, or roll it back to an older version.

Healing restores the good bytes, unless the system has changed or removed the damaged part.

Standard programs (sh, dd, sha256sum …) change the files in place, so the inode, owner and modification time stay the
same, as after a disk error. A file is read and written through one descriptor, so a replacement that the system has
created meanwhile is not touched. For a stopped container the scripts run in a temporary one, because the engine's
archive API replaces whole files.

Only a region of a file is compared, so that a log may keep growing: `span` bytes from the offset `from`, or everything
up to the end if there is no `span`. The damage begins at the offset `at`. `.laila-lab-kept/FAULT/NUMBER/` in the node's
state directory holds these numbers (`place`), the file's `path`, and the region before and after (`good`, `bad`).
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Pausing
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, NodeFault, Option, missing_shell
from laila.lab.faults.probes import run_script, shell_argv
from laila.lab.faults.schedule import FaultSpec
from laila.system.runtime.concurrency import wait_until

KEPT = ".laila-lab-kept"
GONE = "gone"
"""Stands in for the digest of a file that does not exist."""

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
what="rolled back by $4 s"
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
_INSPECT = """
while [ $# -gt 0 ]; do
    path=$1 from=$2 span=$3
    if open; then echo "$(region | digest) $(bytes $file "$from" "$4" | digest)"; else echo gone gone; fi
    shift 4
done
"""
_LIST_DAMAGED = 'for kept in "$1"*/*; do damaged && echo "$path"; done; true'
_RESTORE = """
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
    """A damaged region of a file, as the scripts print it.

    `path` is relative to the node's state directory. `length` is the size of the good region; `good` and `bad` are
    digests.
    """

    path: str
    offset: str
    span: str
    length: str
    good: str
    bad: str
    what: str


_MAX_WATCHED = 64
"""Maximum number of files of a node that are copied: the last changed ones, which will soon change again."""
_DAMAGED = "damaged"
_INTACT = "intact"
_CHANGED = "changed"
_REMOVED = "removed"


class Damage(NodeFault):
    """Base class of faults that damage files."""

    files = Option("", "the files to damage, as a pattern below the state directory; by default `data_files`")
    count = Option(1, "the number of files per node", "", 1, 10_000)
    damages_files = True

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._edits: dict[str, list[FileEdit]] = {name: [] for name in self.nodes}
        self._not_started: set[str] = set()
        """The nodes that have been down since they were damaged."""
        self._pattern = self.files or context.driver.topology.data_files
        if self._pattern.startswith("/") or ".." in self._pattern.split("/"):
            raise BadConfig(f"{spec}: files={self._pattern} must be inside the node's state directory")

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        """Say why files cannot be damaged; empty if they can.

        The files must be named, by the fault or by the topology.
        """
        if spec is None or "files" in spec.options or driver.topology.data_files:
            return missing_shell(driver, spec)
        return f"the topology has no `data_files`; name the files: {cls.kind}:files=PATTERN"

    def _facts(self) -> dict[str, Any]:
        return {"fault": self.id}

    def _inject_all(self) -> None:
        for name in self.nodes:
            args = (self.driver.files.state_path(name), f"{KEPT}/{self.id}")
            self.driver.on_loss(name, self.id, shell_argv(_BEGIN + _RESTORE, args))
        super()._inject_all()

    def _inject_into(self, name: str) -> None:
        """Choose files and damage them. If they are too short-lived, pause the node while it has some."""
        if self.driver.state(name) is NodeState.EXITED:
            self._not_started.add(name)
        if self._damage_some(name, self._baseline[name]):
            return
        if self.driver.state(name) is NodeState.RUNNING:
            self.save_facts(paused=name)
            self.context.set_full_speed(True)
            try:
                self._damage_some(name, self.pause_with_files(name))
            finally:
                self.context.set_full_speed(False)
            resume_if_paused(self.driver, name)
            self.save_facts(paused="")
        if not self._edits[name]:
            raise FaultHadNoEffect(f"{self.spec}: {name} has no file matching {self._pattern} to damage")

    def _snapshot(self, name: str) -> list[str]:
        """The files that may be damaged."""
        return _run_script(self.driver, name, _LIST, self._pattern)

    def pause_with_files(self, name: str) -> list[str]:
        """Pause a running node at a moment when it has files to damage, and return them.

        A log segment may exist for only half a second. If no file appears in time, or the driver cannot pause, the node
        keeps running.
        """

        def caught() -> list[str]:
            if not (descriptions := self._snapshot(name)) or unsupported_reason(self.driver, Pausing):
                return descriptions
            self.driver.require(Pausing).pause(name)
            descriptions = []
            try:
                descriptions = self._snapshot(name)
            finally:
                if not descriptions:
                    self.driver.require(Pausing).resume(name)
            return descriptions

        return wait_until(caught, self.context.proof_timeout, interval=0.1)

    def _damage_some(self, name: str, paths: Sequence[str]) -> bool:
        """Damage as many of these files as are still needed. Returns False if there are none, or one disappeared."""
        edits = self._edits[name]
        candidates = sorted(set(paths) - {edit.path for edit in edits})
        chosen = self.context.rng.sample(candidates, min(len(candidates), self.count - len(edits)))
        return bool(chosen) and all([self._damage(name, path, *self._script()) for path in chosen])

    def _script(self) -> Sequence[str]:
        """Return the script that creates a file's `good` and `bad`, and its arguments from $3 on.

        A subclass implements this, or overrides `_inject_into`.
        """
        raise NotImplementedError

    def _damage(self, name: str, path: str, script: str, *args: str) -> bool:
        """Damage one file. Returns False if it was replaced or removed meanwhile, or did not change."""
        edits = self._edits[name]
        kept = f"{KEPT}/{self.id}/{len(edits)}"
        if fields := _run_script(self.driver, name, _OPEN + script + _APPLY, path, kept, *args):
            edits.append(FileEdit(path, *fields))
        return bool(fields)

    def _states(self, name: str) -> list[tuple[FileEdit, str]]:
        """Each damaged region of a node, and its state now."""
        edits = self._edits[name]
        states = []
        args = [word for edit in edits for word in (edit.path, edit.offset, edit.span, edit.length)]
        for edit, line in zip(edits, _run_script(self.driver, name, _INSPECT, *args), strict=True):
            region, same_length = line.split()
            other = _INTACT if same_length == edit.good else _CHANGED
            states.append((edit, {edit.bad: _DAMAGED, GONE: _REMOVED}.get(region, other)))
        return states

    def _prove_node(self, name: str) -> str:
        """Report each file, and whether it is still damaged. `inject` has checked that each file changed."""
        if not self._edits[name]:
            raise FaultHadNoEffect(f"{self.spec}: no file of {name} was damaged")
        return "; ".join(
            f"{edit.path} of {name}: {edit.what}, {edit.good[:8]} became {edit.bad[:8]}"
            + {_DAMAGED: "", _INTACT: ", repaired since"}.get(state, f", {state} since")
            for edit, state in self._states(name)
        )

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        self._not_started -= set(restarted)
        return ()

    def prove_again(self, masked: Mapping[str, str]) -> str:
        """Report each file. A repair by the system is not an error: it shows that the damage was noticed."""

        def proof(name: str) -> str:
            if name in masked:
                return f"{name} cannot be measured during {masked[name]}"
            states = ", ".join(f"{edit.path} of {name} is {state}" for edit, state in self._states(name))
            return f"{states}, but {name} was down throughout" if name in self._not_started else states

        return "; ".join(map(proof, self.nodes))

    def _prove_node_healed(self, name: str) -> str:
        """Check that no file contains this fault's bad bytes, or any fault's if this one was not injected here."""
        states = self._states(name) if self._edits[name] else []
        bad = [edit.path for edit, state in states if state == _DAMAGED]
        if bad := bad if states else _run_script(self.driver, name, _LIST_DAMAGED, f"{KEPT}/"):
            raise LabError(f"{self.spec}: {', '.join(sorted(set(bad)))} of {name}: still damaged")
        message = [
            f"{edit.path} of {name} "
            + (f"is {edit.good[:8]} again" if state == _INTACT else f"was {state} by the system")
            for edit, state in states
        ]
        return "; ".join(message) or f"{name} has 0 damaged files"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Put the good bytes back into files that still have the bad ones, and remove the copies."""
        if facts.get("paused"):
            resume_if_paused(driver, facts["paused"])
        for name in facts.get("nodes", ()):
            if driver.state(name) is not NodeState.ABSENT:
                _run_script(driver, name, _RESTORE, f"{KEPT}/{facts['fault']}")
                driver.on_loss(name, facts["fault"], ())


class Flip(Damage, kind="flip"):
    """One bit in a node's file is flipped."""

    def _script(self) -> Sequence[str]:
        rng = self.context.rng
        return _CHOOSE + _FLIP, str(rng.getrandbits(60)), str(rng.randrange(8))


class Truncate(Damage, kind="truncate"):
    """A node's file is truncated."""

    def _script(self) -> Sequence[str]:
        return _CHOOSE + _CUT, str(self.context.rng.getrandbits(60))


class Rollback(Damage, kind="rollback"):
    """A node's file is replaced by an older version."""

    after = Option(1.0, "the minimum age of that version", " s", 0.0, 3600)

    def _inject_into(self, name: str) -> None:
        """Copy files, wait, and put back old versions of files that have changed since."""
        if not self._baseline[name]:
            raise FaultHadNoEffect(f"{self.spec}: {name} has no file matching {self._pattern} to roll back")
        watched = sorted(_run_script(self.driver, name, _NEWEST, self._pattern, str(_MAX_WATCHED)))
        old = f"{KEPT}/{self.id}/old"
        edits = self._edits[name]
        began = time.monotonic()
        old_digests = _run_script(self.driver, name, _COPIES, old, *watched)
        time.sleep(self.after)

        def done() -> bool:
            pairs = enumerate(
                zip(old_digests, _run_script(self.driver, name, _DIGESTS, *watched), strict=True)
            )
            changed = [number for number, (was, now) in pairs if GONE not in (was, now) and was != now]
            changed = [number for number in changed if watched[number] not in {edit.path for edit in edits}]
            if len(changed) >= (missing := self.count - len(edits)):
                for number in self.context.rng.sample(changed, missing):
                    age = f"{time.monotonic() - began:.1f}"
                    self._damage(name, watched[number], _AGE, f"{old}/{number}", age)
            return len(edits) == self.count

        what = f"{self.count} of the {len(watched)} files {self._pattern} of {name} to change"
        self.wait_for(done, FaultHadNoEffect, what)


def resume_if_paused(driver: Driver, node: str) -> None:
    if driver.state(node) is NodeState.PAUSED:
        driver.require(Pausing).resume(node)


def _run_script(driver: Driver, node: str, script: str, *args: str) -> list[str]:
    """Run a script in the state directory of a node, running or not, and return its lines. Raises LabError."""
    place = driver.files.state_path(node)
    return run_script(driver, node, "work on files", _BEGIN + script, place, *args, at_state=True)
