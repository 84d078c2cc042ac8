"""The results of repairs, scrubs and comparisons, and the status of a store's replicas."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from laila.errors import LailaError, MixedReplicas
from laila.stores.replicated.members.reachability import ask_nodes
from laila.stores.replicated.model.configuration import READ, WRITE, Configuration, Member, SignedMembership
from laila.stores.replicated.model.merkle_tree import TreeDifference, TreeWalk
from laila.stores.replicated.model.quorum_call import Responses
from laila.stores.replicated.model.replica import Health, Replica
from laila.stores.replicated.model.versions import Found, Suspect, VersionInfo, suspect_marks
from laila.stores.replicated.storage.clones import is_probe

if TYPE_CHECKING:
    from laila.stores.replicated.members.member_connections import MemberConnections

MAX_LISTED = 10_000
"""The maximum number of repairs, failures and damaged files that a report lists. Further ones are only counted."""
COMPARE, REPAIR, SCRUB = "compare", "repair", "scrub"
OK, BEHIND, REBUILDING, UNREACHABLE, FOREIGN = "ok", "behind", "rebuilding", "unreachable", "foreign"


# -- repairs and scrubs --


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a repair or a scrub, as passed to its `progress` callback.

    Example:
        Print each update::

            store.repair(progress=lambda now: print(f"{now.phase}: {now.done} of {now.total}"))

    Attributes:
        done: The number of names processed so far.
        total: The estimated number of names in all.
        bytes: The bytes transferred by a repair, or read by a scrub, so far.
        name: The name that was processed last.
        phase: "compare", "repair" or "scrub".
    """

    done: int
    total: int
    bytes: int
    name: str
    phase: str


@dataclass(frozen=True, slots=True)
class Repaired:
    """A name that was repaired on one replica. `version` is 0 if only a suspect mark was cleared."""

    name: str
    replica: str
    version: int
    was: str
    """The state before the repair: "missing", "stale" or "suspect"."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A name that is damaged on a replica, or could not be repaired there, with the reason."""

    name: str
    replica: str
    reason: str


@dataclass(slots=True)
class RepairReport:
    """The result of `ReplicatedStore.repair`. Replicas are named by their locations.

    Example:
        Print what could not be repaired::

            report = store.repair()
            for problem in report.failed:
                print(problem.name, problem.replica, problem.reason)
    """

    number: int
    """The membership number when the repair started."""
    checked: int = 0
    """The number of names that were compared."""
    transferred: int = 0
    """The number of copies that were sent to replicas."""
    bytes: int = 0
    repairs: int = 0
    """The total number of repairs, including those that `repaired` has no room for."""
    repaired: list[Repaired] = field(default_factory=list)
    failures: int = 0
    """The total number of failures, including those that `failed` has no room for."""
    failed: list[Problem] = field(default_factory=list)
    unreachable: dict[str, str] = field(default_factory=dict)
    """The replicas that did not answer, or stopped answering, with the reasons."""
    rebuilt: list[str] = field(default_factory=list)
    """The replicas that were new or had lost everything, and are now complete."""
    quorum_failures: int = 0
    """The number of names that had no read quorum."""
    unknown: int = 0
    """The number of names whose newest version could not be determined."""
    behind: dict[str, int] = field(default_factory=dict)
    """For each replica that answered, the number of names that were out of date before the repair."""
    left: dict[str, int] = field(default_factory=dict)
    """For each replica that answered, the number of names that are still out of date."""
    cancelled: bool = False
    complete: bool = False
    """Whether all names were compared on the replicas that answered."""
    seconds: float = 0.0
    asked: frozenset[str] = frozenset()
    """The ids of the members that answered throughout the comparison, and lost nothing during it."""
    incomplete: frozenset[str] = frozenset()
    """The ids of the members that were being rebuilt at the start. A missing name proves nothing there."""

    @property
    def ok(self) -> bool:
        """Whether the repair ran to its end, reached every replica, and had no failures."""
        return not (self.failures or self.unreachable or self.cancelled)

    def caught_up(self, view: Configuration) -> str:
        """Return why the next members of the joint `view` may lack acknowledged versions, or "" if they do not.

        The result is empty if every name that was acknowledged before or under `view` is certainly on a write quorum of
        the next members. That takes three things: all names were compared on enough members of both groups that no
        write was acknowledged without one of them; the newest version of each name was found; and a write quorum of the
        next members has all of these versions.
        """
        if self.number != view.number:
            return f"the comparison was made under membership {self.number}, not {view.number}"
        if self.cancelled:
            return "it was cancelled"
        problem = self._shortfall(view)
        return f"{problem}: {self._problems(view) or 'the others do not count'}" if problem else ""

    def _shortfall(self, view: Configuration) -> str:
        if not self.complete:
            return "the comparison did not finish"
        for group, which in ((view.members, "present"), (view.next, "next")):
            listing = [
                member for member in group if member.id in self.asked and member.id not in self.incomplete
            ]
            least = min(
                view.quorums.of(READ, len(group)), len(group) - view.quorums.of(WRITE, len(group)) + 1
            )
            if len(listing) < least:
                return (
                    f"{len(listing)} of the {len(group)} {which} members listed all their names, but {least} are "
                    "needed"
                )
        if self.unknown:
            return f"the newest version of {self.unknown} names is not known"
        fit = [member for member in view.next if self._has_all(member)]
        needed = view.quorums.of(WRITE, len(view.next))
        if len(fit) < needed:
            return f"{len(fit)} of the {len(view.next)} next members have every name, but {needed} are needed"
        return ""

    def _has_all(self, member: Member) -> bool:
        whole = member.id not in self.incomplete or member.where in self.rebuilt
        missing = self.left.get(member.where, 0)
        return whole and member.id in self.asked and member.where not in self.unreachable and not missing

    def _problems(self, view: Configuration) -> str:
        """Describe the errors: one reason per replica."""
        reasons = {
            member.where: "it is being rebuilt"
            for member in view
            if member.id in self.incomplete and member.where not in self.rebuilt
        }
        reasons |= {
            where: f"it is missing {missing} names" for where, missing in self.left.items() if missing
        }
        reasons |= {
            problem.replica: f"{problem.name!r}: {problem.reason}" for problem in reversed(self.failed)
        }
        reasons |= self.unreachable
        return "; ".join(f"{where or 'a name'}: {reason}" for where, reason in sorted(reasons.items()))

    def as_dict(self) -> dict[str, Any]:
        """Return the report as a JSON-serializable dictionary."""
        fields = {"ok": self.ok, **asdict(self), "seconds": round(self.seconds, 3)}
        for inner in ("number", "asked", "incomplete"):
            del fields[inner]
        return fields


@dataclass(slots=True)
class ScrubReport:
    """The result of `ReplicatedStore.scrub`. Replicas are named by their locations.

    Example:
        Print the damage that was found::

            report = store.scrub()
            for problem in report.damaged:
                print(problem.name, problem.replica, problem.reason)
    """

    checked: int = 0
    """The number of files that were read."""
    bytes: int = 0
    damaged: list[Problem] = field(default_factory=list)
    unreachable: dict[str, str] = field(default_factory=dict)
    repair: RepairReport | None = None
    """The repair of the damaged versions, or None if there were none."""
    cancelled: bool = False
    seconds: float = 0.0

    @property
    def ok(self) -> bool:
        """Whether everything was read and all damage was repaired."""
        repaired = self.repair.ok if self.repair is not None else not self.damaged
        return repaired and not self.unreachable and not self.cancelled

    def as_dict(self) -> dict[str, Any]:
        """Return the report as a JSON-serializable dictionary."""
        repair = None if self.repair is None else self.repair.as_dict()
        return {"ok": self.ok, **asdict(self), "repair": repair, "seconds": round(self.seconds, 3)}


# -- the state of the replicas, for an operator --


def describe(
    members: MemberConnections, label: Callable[[Member], str], timeout: float | None = None
) -> dict[str, Any]:
    """Return the status of the store as a JSON-serializable dictionary. Compares digests and reads no content.

    Each row of `replicas` has the keys where, id, state, names, behind, suspect, quarantined, number (of the membership
    that the replica knows) and error. `lost` counts and lists the names that are suspect on so many replicas that only
    `accept` helps.
    """
    view, answers = _survey(members, timeout)
    walk = TreeWalk(members.replicas, answers.got, timeout=timeout or members.timeout)
    behind, suspect = Counter[str](), Counter[str]()
    rebuilding_ids = {id for id, (rebuilding, _, _) in answers.got.items() if rebuilding}
    lost = []
    for difference in walk:
        if not _is_only_a_probe(difference):
            behind.update(difference.behind)
            suspect.update(id for id, found in difference.found.items() if isinstance(found, Suspect))
            marked = suspect_marks(difference.found).keys()
            if (
                marked
                and not view.beyond_repair(rebuilding_ids)
                and view.beyond_repair(marked | rebuilding_ids)
            ):
                lost.append(difference.name)
    errors = answers.reasons({}) | walk.unreachable
    rows = []
    for member in view:
        id = member.id
        row: dict[str, Any] = {"where": label(member), "id": id, "error": errors.get(id, "")}
        numbers: tuple[int | None, ...] = (None,) * 5
        if id in errors:
            row["state"] = FOREIGN if isinstance(answers.failed.get(id), MixedReplicas) else UNREACHABLE
        else:
            rebuilding, quarantined, number = answers.got[id]
            row["state"] = REBUILDING if rebuilding else BEHIND if behind[id] or suspect[id] else OK
            numbers = (walk.counts.get(id, 0), behind[id], suspect[id], quarantined, number)
        row |= zip(("names", "behind", "suspect", "quarantined", "number"), numbers, strict=True)
        rows.append(row)
    counting = [row["id"] for row in rows if row["state"] in (OK, BEHIND)]
    return {
        "store": view.store,
        "number": view.number,
        "changing": bool(view.next),
        "fit": len(counting),
        "count": len(rows),
        "needed": max(view.needed(READ), view.needed(WRITE)),
        "quorum": view.has_quorum(counting),
        "lost": {"count": len(lost), "names": sorted(lost)[:MAX_LISTED]},
        "replicas": rows,
    }


def _survey(
    members: MemberConnections, timeout: float | None
) -> tuple[Configuration, Responses[tuple[bool, int, int]]]:
    """Return the newest membership that any member knows, and an answer from each of its members.

    An answer has three parts: whether the member is being rebuilt, how many names it has in quarantine, and its
    membership number.
    """
    documents: dict[int, SignedMembership] = {}

    def call(id: str, replica: Replica) -> tuple[bool, int, int]:
        rebuilding, raw, number = replica.identity().rebuilding, replica.membership(), 0
        if raw is not None:
            document = members.document
            if raw != document.data:  # its signatures would be a large part of an idle node's work
                replica.certificates()  # the secret may have been rotated since it was signed
                document = SignedMembership.read(raw, members.trust)
            number = document.view.number
            documents[number] = document
        return rebuilding, len(replica.quarantined()), number

    while True:
        view = members.view
        answers = members.ask(call, timeout)
        newest = max((number for _, _, number in answers.got.values()), default=0)
        if (
            newest > view.number
        ):  # this is the only way in which an idle node learns of new members and addresses
            with contextlib.suppress(LailaError):  # a member that cannot be opened is reported as unreachable
                members.take(documents[newest])
        if members.view is view:
            return view, answers


def add_reachability(members: MemberConnections, rows: list[dict[str, Any]], timeout: float) -> None:
    """Add `cannot_reach` to the rows of `describe`.

    It has a reason for each member that answers this process but not the row's node, keyed by the member's address.
    """
    where = members.view.where
    answers = ask_nodes(members, [row["id"] for row in rows if not row["error"]], timeout)
    errors = answers.reasons({})
    for row in rows:
        failed = answers.got.get(row["id"], {})
        row["cannot_reach"] = {where.get(id, id): reason for id, reason in failed.items()}
        if row["id"] in errors:
            row["error"] = f"it did not report whether it reaches the other nodes: {errors[row['id']]}"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of `ReplicatedStore.compare`. Replicas are named as they were listed.

    Example:
        Repair only if the replicas differ::

            if store.compare().differing:
                store.repair()

    Attributes:
        names: The number of names on the replica that has the most.
        differing: For each name that differs, its state on each replica: `version`, `digest`, `gone` and `error`.
        unreachable: The replicas that did not answer, with the reasons.
    """

    names: int
    differing: Mapping[str, Mapping[str, Mapping[str, Any]]]
    unreachable: Mapping[str, str]
    exchanges: int
    """The number of requests to the replica that was asked most often."""

    @property
    def ok(self) -> bool:
        """Whether all replicas answered and agree."""
        return not self.differing and not self.unreachable

    def as_dict(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dictionary."""
        return {"ok": self.ok, **asdict(self)}


def compare_all(members: MemberConnections, label: Callable[[Member], str]) -> Comparison:
    """Compare all names of all members."""
    labels = {member.id: label(member) for member in members.view}
    walk = TreeWalk(members.replicas, labels, timeout=members.timeout)
    differing = {
        difference.name: {labels[id]: _version(found) for id, found in difference.found.items()}
        for difference in walk
        if not _is_only_a_probe(difference)
    }
    unreachable = {labels[id]: reason for id, reason in walk.unreachable.items()}
    return Comparison(walk.names, differing, unreachable, max(walk.exchanges.values(), default=0))


def _is_only_a_probe(difference: TreeDifference) -> bool:
    return all(found is None or is_probe(difference.name, found) for found in difference.found.values())


def _version(found: Found) -> dict[str, Any]:
    if isinstance(found, VersionInfo):
        return {"version": found.sequence, "digest": found.tag.digest, "gone": found.gone, "error": ""}
    error = found.reason if isinstance(found, Suspect) else "it has never had this name"
    return {"version": 0, "digest": "", "gone": False, "error": error}


def compare(answers: Responses[Health], labels: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Return the result of `verify_replicas`: exists, valid, version, digest, lag and error for each replica label.

    `lag` is the number of versions behind the newest, or None if unknown. A forgotten name does not exist, but a
    replica that has its tombstone is valid.
    """
    valid = [
        health.found
        for health in answers.got.values()
        if health.valid and isinstance(health.found, VersionInfo)
    ]
    newest = max(valid, key=lambda info: info.tag, default=None)
    reasons = answers.reasons({})
    empty = {"exists": False, "valid": False, "version": 0, "digest": "", "lag": None, "error": ""}
    results = {}
    for id, label in labels.items():
        health = answers.got.get(id)
        silent = {"error": reasons.get(id, "it is not open here")}
        results[label] = empty | (silent if health is None else _row(health, newest))
    return results


def _row(health: Health, newest: VersionInfo | None) -> dict[str, Any]:
    """Return the fields that differ from the row of a replica that does not answer."""
    found, error = health.found, health.error
    if found is None:
        forgotten = newest is not None and newest.gone
        error = "" if newest is None or forgotten else "it has never had this name"
        return {"valid": forgotten, "lag": 0 if newest is None else newest.sequence, "error": error}
    if isinstance(found, Suspect):
        return {"exists": True, "error": error or found.reason}
    row = {"exists": True, "version": found.sequence, "digest": found.tag.digest, "error": error}
    if not health.valid or newest is None:
        return row
    lag = newest.sequence - found.sequence
    if not error and found.tag < newest.tag:
        error = (
            f"it is {lag} versions behind"
            if lag
            else f"it has a different version {found.sequence}, which lost to the one by {newest.tag.writer[:8]}"
        )
    return row | {"exists": not found.gone, "valid": True, "lag": lag, "error": error}
