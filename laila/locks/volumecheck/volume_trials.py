"""The trials of a check: what the nodes do together, and what their answers show. `TRIALS` lists them in order.

With locks: taking turns, locking at the same time, a holder that dies, reading what was written under the lock. Each is
done with `flock` and with `fcntl` byte ranges, since a volume may support only one of them.

With files: one winner by O_EXCL and by link, and new versions by rename. Once a version is renamed into place, the next
open must see it. The name may be missing for a moment, which is only reported. An old version after a newer one was
acknowledged is stale, and half a version is torn.

With laila's own code: updates under its locks, and its reads, which see through the caches of NFS and SMB clients.
"""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from laila.locks.volumecheck.locking import EXCLUSIVE, FCNTL, FLOCK, SHARED
from laila.locks.volumecheck.participants import Participant, Participants, Request
from laila.locks.volumecheck.steps import COUNTER_WIDTH, MAX_WAIT, parse_counter
from laila.system.files.revalidation import NFS, SMB
from laila.system.files.volume_verdict import BAD, NEW_NAMES, NOTE, OK, Evidence

GRANT_TIMEOUT = 2.0
"""Seconds within which a node must get a free lock."""
TAKEOVER_TIMEOUT = 15.0
"""Seconds within which a node must get the lock of a killed holder."""
VISIBILITY_TIMEOUT = 3.0
"""Seconds within which another node must see a change."""
GRACE_TIMEOUT = 120.0
"""Seconds within which a server must answer the first request for a lock. The grace period of Linux's is 90 s."""
MIN_HOLDS = 3
"""Minimum holds of each node; with fewer the result is unknown."""
CONTENDED = 100
"""The number of holds across all nodes that must include a refusal. On a starved machine, a few may not overlap."""
MIN_RACE_ROUNDS = 10
"""Minimum rounds of a race in which all nodes took part; with fewer the result is unknown."""
MIN_VERSIONS = 3
"""Minimum versions that each node must see while a file is replaced without pause."""
MIN_ROUNDS = 3
MAX_ROUNDS = 40
ROUND_INTERVAL = 0.004
"""Seconds between two rounds of a race."""
MAX_RACE_TIME = MAX_WAIT - 0.5
"""Maximum seconds of one race."""
EXTRA_RACES = (1.0, 2.0, *[MAX_RACE_TIME] * 12)
"""Seconds of the races that follow while there are too few results. On a busy machine, three nodes on SMB may need
20 s for a dozen updates, and share them unevenly.
"""
ONE_VOLUME = "one volume"
GRACE_PERIOD = "grace period"
LOCKED_UPDATES = "locked updates"
RENAME = "atomic rename"
VERSIONED = "versioned"
_TOO_SLOW = "try an idle machine, or `laila volume check` with a longer --time"
_UNSUPPORTED = {"EPERM", "ENOTSUP", "EOPNOTSUPP", "ENOSYS", "EMLINK"}
_MAX_MTIME_SKEW = 1.0
"""Difference in seconds between the times of two files written together, above which dates cannot be compared."""

Numbers = Mapping[str, float | int | str]


class UnsafeEvidence(Exception):
    """Evidence that makes the volume UNSAFE, and that ends the trial."""

    def __init__(self, check: str, text: str, numbers: Numbers | None = None) -> None:
        super().__init__(text)
        self.evidence = Evidence(check, BAD, text, numbers or {})


def _race_durations(seconds: float, enough: Callable[[], bool]) -> Iterator[float]:
    """Yield race durations that add up to `seconds`, then those in EXTRA_RACES until `enough` is true."""
    while seconds > 0.05:
        yield min(seconds, MAX_RACE_TIME)
        seconds -= MAX_RACE_TIME
    yield from (length for length in EXTRA_RACES if not enough())


# -- locks ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Lock:
    """The lock on one file. `check` and `numbers` go into the evidence if the volume turns out to be unsafe."""

    group: Participants
    how: str
    file: str
    check: str
    numbers: dict[str, int]

    def acquire(self, member: Participant, mode: str = EXCLUSIVE, wait: float = 0.0) -> float | None:
        """Try to lock for `wait` seconds. Return how long the node took to get the lock, or None if it did not.

        Raises UnsafeEvidence if the volume cannot lock.
        """
        answer = self.group.ask(member, "lock", file=self.file, how=self.how, mode=mode, wait=wait)
        if answer["error"]:
            raise self.unsafe(f"{member} cannot lock with {self.how}: {answer['error']}")
        return float(answer["seconds"]) if answer["held"] else None

    def must_acquire(self, member: Participant, mode: str = EXCLUSIVE) -> None:
        if self.acquire(member, mode, GRANT_TIMEOUT) is None:
            raise self.unsafe(
                f"{member} did not get a {mode} {self.how} lock within {GRANT_TIMEOUT:g} s though it was free"
            )

    def release(self, *members: Participant) -> None:
        for member in members:
            self.group.ask(member, "unlock", file=self.file)

    def unsafe(self, text: str) -> UnsafeEvidence:
        return UnsafeEvidence(self.check, text, self.numbers)


def grace_trial(group: Participants, kind: str, seconds: float) -> Iterator[Evidence]:
    """Wait until the server answers requests for locks. After a restart it first lets old holders reclaim theirs."""
    waited = 0.0
    for number, member in enumerate(group.members):
        while not group.ask(member, "first_lock", file=f"first-{number}.lock", wait=MAX_WAIT)["answered"]:
            waited += MAX_WAIT
            silence = f"the server has not answered the first request of {member} for a lock in {waited:g} s"
            if waited >= GRACE_TIMEOUT:
                advice = "if it has just started, wait for the end of its grace period; otherwise check the network"
                yield Evidence(GRACE_PERIOD, "unknown", f"{silence}; {advice}", {"seconds": waited})
                return
            group.progress(f"{silence}; it may be in the grace period after a start")
    if waited:
        text = (
            f"the first lock took over {waited:g} s, as in the grace period of a server that has just started"
        )
        yield Evidence(GRACE_PERIOD, NOTE, text, {"seconds": waited})


def exclusion_trial(group: Participants, how: str, seconds: float) -> Iterator[Evidence]:
    """Hold the lock on one node, and check that the others are refused until it is released.

    Also tests shared locks, alone and against exclusive ones.
    """
    group.progress(f"{how}: one node holds, the others are refused; it releases, the others get it")
    done = {"refused": 0, "granted": 0}
    lock = _Lock(group, how, f"{how}.lock", how, done)
    for holder in group.members:
        _check_excluded(lock, holder, EXCLUSIVE)
        for other in group.others(holder):
            lock.must_acquire(other)
            lock.release(other)
            done["granted"] += 1
        _check_excluded(lock, holder, SHARED)
    together = _check_shared(lock)
    text = (
        f"a held lock was refused to the other nodes {done['refused']} times, "
        f"a free one granted {done['granted']} times"
    )
    yield Evidence(how, OK, text, done)
    yield together


def _check_excluded(lock: _Lock, holder: Participant, mode: str) -> None:
    """Check that others are refused while `holder` holds; only shared locks may be held together."""
    lock.must_acquire(holder, mode)
    for other in lock.group.others(holder):
        for wanted in (EXCLUSIVE, SHARED) if mode == EXCLUSIVE else (EXCLUSIVE,):
            if lock.acquire(other, wanted) is not None:
                raise lock.unsafe(
                    f"{other} got the {wanted} {lock.how} lock while {holder} held the {mode} one"
                )
            lock.numbers["refused"] += 1
    lock.release(holder)


def _check_shared(lock: _Lock) -> Evidence:
    """Check whether shared locks can be held together. If they exclude each other, that is safe, and only a note."""
    holder, *others = lock.group.members
    lock.must_acquire(holder, SHARED)
    denied = [other.name for other in others if lock.acquire(other, SHARED, 1.0) is None]
    lock.release(holder, *others)
    if not denied:
        return Evidence(lock.how, OK, f"all {len(others) + 1} nodes held a shared {lock.how} lock together")
    text = f"shared {lock.how} locks exclude each other ({', '.join(denied)} and {holder}): readers wait"
    return Evidence(lock.how, NOTE, text, {"denied": len(denied)})


def killed_holder_trial(group: Participants, how: str, seconds: float) -> Iterator[Evidence]:
    """Kill a process that holds the lock with SIGKILL: another node must get the lock."""
    group.progress(f"{how}: a holder is killed")
    name = f"{how} holder killed"
    file = f"{how}.killed"
    slowest = 0.0
    for holder, other in group.pairs:
        lock = _Lock(group, how, file, name, {})
        answer = group.ask(holder, "hold", file=file, how=how)
        if not answer["held"]:
            raise lock.unsafe(f"a process of {holder} cannot lock with {how}: {answer['error']}")
        if lock.acquire(other) is not None:
            raise lock.unsafe(f"{other} got the {how} lock while a process of {holder} held it")
        group.ask(holder, "unlock", file=file)
        waited = 0.0
        while (after := lock.acquire(other, wait=MAX_WAIT)) is None:
            waited += MAX_WAIT
            if waited >= TAKEOVER_TIMEOUT:
                text = (
                    f"{other} did not get the {how} lock of {holder}'s killed process within {waited:.1f} s"
                )
                raise UnsafeEvidence(name, text, {"seconds": round(waited, 3)})
        slowest = max(slowest, waited + after)
        lock.release(other)
    text = f"a killed holder's {how} lock was taken by another node after at most {slowest * 1000:.1f} ms"
    yield Evidence(name, OK, text, {"seconds": round(slowest, 4), "kills": len(group.members)})


class HeldSpan(NamedTuple):
    """One hold of the lock: from `entered` to `left`, each known up to `uncertainty`; `number` is the count that it
    wrote.
    """

    node: str
    entered: float
    left: float
    number: int
    uncertainty: float = 0.0


def overlaps(holds: Sequence[HeldSpan]) -> list[tuple[float, HeldSpan, HeldSpan]]:
    """Return, for each hold, a lower bound in seconds on its longest overlap with another node's earlier hold."""
    overlapping = []
    open_holds: list[HeldSpan] = []
    for hold in sorted(holds, key=lambda hold: hold.entered - hold.uncertainty):
        open_holds = [
            earlier
            for earlier in open_holds
            if earlier.left + earlier.uncertainty > hold.entered - hold.uncertainty
        ]
        both = [
            (
                min(earlier.left, hold.left)
                - max(earlier.entered, hold.entered)
                - earlier.uncertainty
                - hold.uncertainty,
                earlier,
                hold,
            )
            for earlier in open_holds
            if earlier.node != hold.node
        ]
        if both and max(both)[0] > 0:
            overlapping.append(max(both))
        open_holds.append(hold)
    return overlapping


def lost_updates(holds: Sequence[HeldSpan], final: int | None) -> int:
    """Return the number of lost updates: values written twice, or increments missing from the final value.

    `final` is the counter's final value, or None if it did not contain a number.
    """
    numbers = Counter(hold.number for hold in holds)
    twice = sum(times - 1 for times in numbers.values())
    return max(twice, len(holds) - (final or 0), 0)


def contention_trial(group: Participants, how: str, seconds: float) -> Iterator[Evidence]:
    """Increment a counter under the lock on all nodes at full speed. No holds may overlap and no update may be lost."""
    group.progress(f"{how}: all nodes lock, count and unlock for {seconds:.1f} s")
    arguments = {"how": how, "lock": f"{how}.hammer", "file": f"{how}.counter"}
    first, *others = group.members
    zero = {"file": arguments["file"], "text": "0" * COUNTER_WIDTH}
    group.ask(first, "write", **zero)
    group.ask_all([(other, "read", {**zero, "wait": GRANT_TIMEOUT}) for other in others])
    holds: list[HeldSpan] = []
    per_node = Counter({member.name: 0 for member in group.members})
    tries = Counter(refused=0, corrupt=0)

    def enough() -> bool:
        return (min(per_node.values()) >= MIN_HOLDS and tries["refused"] > 0) or bool(overlaps(holds))

    for length in _race_durations(seconds, enough):
        clocks = [(member.offset, member.uncertainty) for member in group.members]
        answers = group.ask_all([(member, "hammer", arguments) for member in group.members], length)
        for member in group.members:
            group.synchronize(member)
        for member, (offset, earlier_uncertainty), answer in zip(group.members, clocks, answers, strict=True):
            drift = abs(member.offset - offset)  # of its clock during the race
            uncertainty = member.uncertainty + earlier_uncertainty + drift
            tries.update({name: int(answer[name]) for name in tries})
            per_node[member.name] += len(answer["holds"])
            holds += [
                HeldSpan(member.name, entered - member.offset, left - member.offset, int(number), uncertainty)
                for entered, left, number in answer["holds"]
            ]
    last = [parse_counter(group.ask(member, "read", **arguments)["text"]) for member in group.members]
    final = None if None in last else min(number for number in last if number is not None)
    yield from judge_holds(how, holds, per_node, lost_count=lost_updates(holds, final), **tries)


def judge_holds(
    how: str, holds: list[HeldSpan], per_node: Mapping[str, int], refused: int, corrupt: int, lost_count: int
) -> Iterator[Evidence]:
    """Evaluate the holds of all nodes.

    `per_node` has the holds by node. `refused` counts attempts that found the lock held, `corrupt` counts reads that
    found no number, and `lost_count` counts lost updates.
    """
    share = ", ".join(f"{name} {count}" for name, count in per_node.items())
    rounds = f"{len(holds)} holds ({share})"
    overlapping = overlaps(holds)
    numbers: Numbers = {
        "holds": len(holds),
        "fewest": min(per_node.values()),
        "refused": refused,
        "overlaps": len(overlapping),
        "lost": lost_count,
        "slack": round(max((hold.uncertainty for hold in holds), default=0.0), 6),
    }
    if overlapping:
        longest, one, other = max(overlapping)
        outcome = BAD
        text = (
            f"two nodes held one {how} lock at the same time, {len(overlapping)} times in {rounds}: "
            f"{one.node} and {other.node} for {longest * 1000:.1f} ms"
        )
    elif min(per_node.values()) < MIN_HOLDS or (not refused and len(holds) < CONTENDED):
        outcome = "unknown"
        text = f"too few holds to be conclusive ({share}); {_TOO_SLOW}"
    elif not refused:
        outcome = BAD
        text = f"{rounds} and no node was ever refused: contention was expected, but there was none"
    else:
        outcome = OK
        text = f"{rounds}, {refused} attempts refused, no two holds overlap"
    yield Evidence(f"{how} hammer", outcome, text, numbers)
    if lost_count or corrupt:
        why = "" if overlapping else ": the lock excludes, but nodes read stale bytes under it"
        unread = f" and {corrupt} found no number" if corrupt else ""
        outcome = BAD
        text = f"{lost_count} of {len(holds)} counts under the {how} lock were lost{unread}{why}"
    else:
        outcome = OK
        text = f"all {len(holds)} counts under the {how} lock were kept"
    yield Evidence(f"{how} counter", outcome, text, numbers)


def read_after_write_trial(group: Participants, how: str, seconds: float) -> Iterator[Evidence]:
    """Check that data written in place under the lock is read by the other nodes under the lock."""
    group.progress(f"{how}: reads under the lock show earlier writes under it")
    rounds = 0
    stale = 0
    until = time.monotonic() + seconds
    while rounds < MIN_ROUNDS or (rounds < MAX_ROUNDS and time.monotonic() < until):
        writer = group.members[rounds % len(group.members)]
        # Some caches detect changes by size and mtime in seconds: each node reads two values of one size, then others.
        text = secrets.token_hex(16) * (1 + 7 * (rounds // (2 * len(group.members)) % 3))
        arguments = {"how": how, "lock": f"{how}.memory", "file": f"{how}.text"}
        group.ask(writer, "write", text=text, **arguments)
        stale += sum(group.ask(other, "read", **arguments)["text"] != text for other in group.others(writer))
        rounds += 1
    text = f"every read under the {how} lock showed the last write under it ({rounds} rounds)"
    if stale:
        text = f"{stale} reads under the {how} lock did not show the last write under it ({rounds} rounds)"
    numbers = {"rounds": rounds, "stale": stale}
    yield Evidence(f"{how} read-after-write", BAD if stale else OK, text, numbers)


def update_trial(group: Participants, kind: str, seconds: float) -> Iterator[Evidence]:
    """Increment a counter on all nodes with the code of laila's stores. No update may fail or be lost."""
    group.progress(f"laila's locks: all nodes wait for a lock and replace a file for {seconds:.1f} s")
    written: list[int] = []
    per_node = Counter({member.name: 0 for member in group.members})
    steps: list[Request] = [(member, "update", {"file": "updated"}) for member in group.members]
    for length in _race_durations(seconds, lambda: min(per_node.values()) >= MIN_HOLDS):
        answers = dict(zip(per_node, group.ask_all(steps, length), strict=True))
        for name, answer in answers.items():
            written += map(int, answer["written"])
            per_node[name] += len(answer["written"])
        if lost := len(written) - len(set(written)):
            text = f"{lost} of {len(written)} updates by laila's own code were lost"
            raise UnsafeEvidence("laila read-after-write", text, {"updates": len(written), "lost": lost})
        for name, answer in answers.items():
            if answer["error"]:
                raise UnsafeEvidence(
                    LOCKED_UPDATES, f"an update by laila's own code failed on {name}: {answer['error']}"
                )
    share = ", ".join(f"{name} {count}" for name, count in per_node.items())
    if min(per_node.values()) < MIN_HOLDS:
        text = f"too few updates to be conclusive ({share}); {_TOO_SLOW}"
        yield Evidence(LOCKED_UPDATES, "unknown", text)
    else:
        text = f"all {len(written)} updates by laila's own code succeeded and were kept ({share})"
        yield Evidence(LOCKED_UPDATES, OK, text, {"updates": len(written)})


# -- files ----------------------------------------------------------------------------------------------------------


def visibility_trial(group: Participants, kind: str, seconds: float) -> Iterator[Evidence]:
    """Check that every node sees what another has just written."""
    group.progress("every node reads the writes of the others")
    slowest = 0.0
    for number, member in enumerate(group.members):
        arguments = {"file": f"mark-{number}", "text": secrets.token_hex(8)}
        others = group.others(member)
        group.ask(member, "write", **arguments)
        answers = group.ask_all(
            [(other, "read", {**arguments, "wait": VISIBILITY_TIMEOUT}) for other in others]
        )
        for other, answer in zip(others, answers, strict=True):
            if answer["text"] != arguments["text"]:
                text = (
                    f"{other} does not see the writes of {member}, for {VISIBILITY_TIMEOUT:g} s: these are two "
                    "directories, or the volume does not pass changes on"
                )
                raise UnsafeEvidence(ONE_VOLUME, text)
            slowest = max(slowest, float(answer["seconds"]))
    text = f"every node reads the writes of the others, after at most {slowest * 1000:.1f} ms"
    yield Evidence(ONE_VOLUME, OK, text, {"seconds": round(slowest, 4)})


def cached_names_trial(group: Participants, kind: str, seconds: float) -> Iterator[Evidence]:
    """Look for a name on one node, create it on another, replace it, and report what the first then reads."""
    group.progress("a node reads a file that it has looked for before")
    missed = Counter(new=0, replaced=0)
    for number, (reader, writer) in enumerate(group.pairs):
        file = f"sought-{number}"
        group.ask(reader, "look", file=file)
        for version, change in enumerate(missed, 1):
            if group.ask(writer, "publish", file=file, version=version)["error"]:
                return  # the trial of renames reports it
            seen = group.ask(reader, "look", file=file)
            missed[change] += seen["plain"] != version
            if seen["laila"] != version and change == "new":
                raise UnsafeEvidence(
                    NEW_NAMES, f"{reader} did not find a file that {writer} had just created"
                )
    yield Evidence(NEW_NAMES, OK, "a name that was missing was found as soon as another node had created it")
    yield Evidence("reads without a lock", NOTE, _plain_reads(group, missed), dict(missed))


def _plain_reads(group: Participants, missed: Counter[str]) -> str:
    effects = {
        "new": "miss a file that another machine has created",
        "replaced": "read a file that was replaced",
    }
    fstype = group.members[0].mount.fstype
    text = "laila finds the current file without a lock too"
    if fstype in SMB:
        text += ", unless another process on its machine still has the old one open"
    if not (seen := [effects[change] for change in +missed]):
        return f"{text}; so did other programs"
    text += f"; other programs may {' or '.join(seen)}, even under a lock"
    if fstype in NFS:
        return f"{text}, for up to `acdirmax` (60 s by default), unless it is mounted with lookupcache=none"
    return f"{text}, for a second" if fstype in SMB else text


def clock_trial(group: Participants, kind: str, seconds: float) -> Iterator[Evidence]:
    """Report how far the volume's file timestamps are from each node's clock.

    It does not affect the verdict.
    """
    offsets: dict[str, float] = {}
    mtimes: list[float] = []
    for number, member in enumerate(group.members):
        answer = group.ask(member, "clock", file=f"clock-{number}")
        middle = (float(answer["before"]) + float(answer["after"])) / 2
        offsets[member.name] = round(float(answer["mtime"]) - middle, 4)
        before = time.time()
        remote = float(group.ask(member, "time")["time"])
        mtimes.append(offsets[member.name] + remote - (before + time.time()) / 2)
    apart = max(mtimes) - min(mtimes)
    differences = ", ".join(f"{offset:+.3f} s from that of {name}" for name, offset in offsets.items())
    text = f"the clock that dates files is {differences}"
    if apart > _MAX_MTIME_SKEW:
        text += f"; files written together on two nodes are dated {apart:.1f} s apart: do not compare dates"
    yield Evidence("clock", NOTE, text, {**offsets, "apart": round(apart, 4)})


def creation_race_trial(group: Participants, name: str, seconds: float) -> Iterator[Evidence]:
    """Create the same files on all nodes simultaneously, and check that each file has exactly one creator."""
    group.progress(f"{name}: all nodes create the same names for {seconds:.1f} s")
    kind = "link" if name == "link" else "create"
    numbers = {"rounds": 0, "doubles": 0, "nobody": 0}
    won = Counter[str]()
    errors = Counter[str]()
    for serial, length in enumerate(_race_durations(seconds, lambda: numbers["rounds"] >= MIN_RACE_ROUNDS)):
        arguments = {"kind": kind, "file": f"{kind}-{serial}", "gap": ROUND_INTERVAL}
        answers = group.ask_all([(member, "race", arguments) for member in group.members], length)
        tried = min(int(answer["tried"]) for answer in answers)  # by all nodes
        claims: list[int] = []
        for member, answer in zip(group.members, answers, strict=True):
            own = [number for number in answer["won"] if number < tried]
            won[member.name] += len(own)
            errors.update(answer["errors"])
            claims += own
        numbers["rounds"] += tried
        numbers["doubles"] += len(claims) - len(set(claims))
        numbers["nobody"] += tried - len(set(claims))
        if errors:
            break
    rounds, doubles, nobody = numbers.values()
    if doubles:
        text = f"{name}: two nodes created the same name in {doubles} of {rounds} rounds"
        yield Evidence(name, BAD, text, numbers)
    elif errors and set(errors) <= _UNSUPPORTED and name == "link" and not won.total():
        yield Evidence(name, NOTE, f"the volume does not support hard links ({', '.join(sorted(errors))})")
    elif errors:
        yield Evidence(name, "unknown", f"{name} failed with {', '.join(sorted(errors))}")
    elif rounds < MIN_RACE_ROUNDS:
        text = f"{name}: only {rounds} rounds; {_TOO_SLOW}"
        yield Evidence(name, "unknown", text, numbers)
    else:
        share = ", ".join(f"{member} {won[member.name]}" for member in group.members)
        left = f"; {nobody} rounds without a winner" if nobody else ""
        yield Evidence(name, OK, f"{name}: one winner in each of {rounds} rounds ({share}){left}", numbers)


def rename_trial(group: Participants, kind: str, seconds: float) -> Iterator[Evidence]:
    """Rename a new version into place on one node, and check that the others see it on their next open.

    The nodes first take turns, and then one replaces the file continuously while the others read.
    """
    group.progress("rename: new versions are seen by the next open")
    version = 0
    stale = 0
    slowest = 0.0
    gone = 0
    until = time.monotonic() + seconds / 2
    while version < MIN_ROUNDS or (version < MAX_ROUNDS and time.monotonic() < until):
        writer = group.members[version % len(group.members)]
        version += 1
        answer = group.ask(writer, "publish", file=VERSIONED, version=version)
        if answer["error"]:
            raise UnsafeEvidence(
                RENAME, f"{writer} cannot rename a new version over the old one: {answer['error']}"
            )
        others = group.others(writer)
        arguments = {"file": VERSIONED, "version": version, "seconds": VISIBILITY_TIMEOUT}
        answers = group.ask_all([(other, "observe", arguments) for other in others])
        for other, seen in zip(others, answers, strict=True):
            gone += int(seen["gone"])
            slowest = max(slowest, float(seen["seconds"]))
            stale += seen["first"] != version or bool(seen["torn"])
            if seen["seen"] != version:
                text = (
                    f"{other} still saw version {seen['seen']} {VISIBILITY_TIMEOUT:g} s after {writer} "
                    f"had published version {version}"
                )
                raise UnsafeEvidence("rename", text, {"rounds": version, "stale": stale})
    text = f"the next open showed the new version after each of {version} renames"
    if stale:
        late = f"for up to {slowest * 1000:.1f} ms"
        text = f"the next open did not show the new version {stale} times in {version} renames, {late}"
    numbers = {"rounds": version, "stale": stale, "gone": gone, "seconds": round(slowest, 4)}
    yield Evidence("rename", BAD if stale else OK, text, numbers)
    yield _replace_continuously(group, version, seconds / 2)


def _replace_continuously(group: Participants, version: int, seconds: float) -> Evidence:
    """Let all other nodes read while one replaces the file without pause."""
    group.progress(f"rename: a file is replaced without pause and read for {seconds:.1f} s")
    writer, *readers = group.members
    total = Counter(replaced=0, reads=0, torn=0, back=0, gone=0, versions=0)
    longest = 0.0
    for length in _race_durations(seconds, lambda: total["versions"] >= MIN_VERSIONS):
        steps: list[Request] = [(writer, "publish", {"file": VERSIONED, "version": version + 1})]
        steps += [(reader, "observe", {"file": VERSIONED}) for reader in readers]
        written, *answers = group.ask_all(steps, length)
        version = int(written["last"])
        if written["error"]:
            raise UnsafeEvidence(RENAME, f"{writer} cannot replace a file: {written['error']}", dict(total))
        total["replaced"] += int(written["count"])
        for answer in answers:
            total.update({name: int(answer[name]) for name in ("reads", "torn", "back", "gone")})
            longest = max(longest, float(answer["longest_gone"]))
        total["versions"] += min(int(answer["versions"]) for answer in answers)
    did = f"{total['replaced']} replacements, {total['reads']} opens"
    if total["torn"]:
        outcome = BAD
        text = f"{total['torn']} reads were torn ({did})"
    elif total["back"]:
        outcome = BAD
        text = f"an older version came after a newer one {total['back']} times ({did})"
    elif longest > VISIBILITY_TIMEOUT:
        outcome = BAD
        text = f"a file that was replaced was missing for {longest:.1f} s ({did})"
    elif total["versions"] < MIN_VERSIONS:
        outcome = "unknown"
        text = f"too few versions were seen to be conclusive ({did}); {_TOO_SLOW}"
    else:
        away = f"; {total['gone']} of them found no file, for up to {longest * 1000:.1f} ms"
        outcome = OK
        text = f"no read was torn or went back ({did}{away if total['gone'] else ''})"
    numbers = {**total, "longest_gone": round(longest, 4)}
    return Evidence("replace", outcome, text, numbers)


Trial = Callable[[Participants, str, float], Iterator[Evidence]]
TRIALS: Sequence[tuple[str, Trial, str, float]] = (
    (GRACE_PERIOD, grace_trial, "", 0.0),
    (ONE_VOLUME, visibility_trial, "", 0.0),
    ("clock", clock_trial, "", 0.0),
    (FLOCK, exclusion_trial, FLOCK, 0.0),
    (FCNTL, exclusion_trial, FCNTL, 0.0),
    ("flock holder killed", killed_holder_trial, FLOCK, 0.0),
    ("fcntl holder killed", killed_holder_trial, FCNTL, 0.0),
    ("flock hammer", contention_trial, FLOCK, 0.25),
    ("fcntl hammer", contention_trial, FCNTL, 0.15),
    ("flock read-after-write", read_after_write_trial, FLOCK, 0.08),
    ("fcntl read-after-write", read_after_write_trial, FCNTL, 0.07),
    ("rename", rename_trial, "", 0.15),
    (NEW_NAMES, cached_names_trial, "", 0.0),
    (LOCKED_UPDATES, update_trial, "", 0.1),
    ("O_EXCL", creation_race_trial, "O_EXCL", 0.1),
    ("link", creation_race_trial, "link", 0.1),
)
"""The trials in order: the name of the check, its function, what it tests, and its share of the time."""
