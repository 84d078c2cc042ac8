"""Text output of `laila replicas`: one line per replica, and its errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from laila.cli.output import when
from laila.common.display.formatting import plain, size, span, table
from laila.stores.replicated.model.configuration import Configuration, Member
from laila.stores.replicated.model.quorum_call import accept_advice, said_of

WORDS = {"rebuilding": "being rebuilt", "foreign": "another store's"}
"""The texts for the states of a replica that are not shown by their names."""
_MOST = 50


def status_lines(found: Mapping[str, Any]) -> list[str]:
    """A sentence about the quorum, a table of the replicas, and their errors."""
    rows = [
        [
            plain(one["where"]),
            WORDS.get(one["state"], one["state"]),
            *(_number(one.get(key)) for key in ("names", "behind", "suspect", "quarantined", "number")),
        ]
        for one in found["replicas"]
    ]
    head = ["REPLICA", "STATE", "NAMES", "BEHIND", "SUSPECT", "QUARANTINED", "MEMBERSHIP"]
    lines = [quorum_words(found), *_reachability_lines(found["replicas"]), "", table(head, rows)]
    wrong = [_said_of(one["where"], one["error"]) for one in found["replicas"] if one.get("error")]
    wrong += [f"{plain(name)}: {plain(accept_advice(name))}" for name in found["lost"]["names"][:_MOST]]
    if found["lost"]["count"] > _MOST:
        wrong.append(f"and {found['lost']['count'] - _MOST:,} more names that are lost; --json lists them")
    return [*lines, *(["", *wrong] if wrong else [])]


def _reachability_lines(replicas: Sequence[Mapping[str, Any]]) -> list[str]:
    """The nodes that cannot reach members which answer this command, and what to do."""
    lines = [
        f"  {plain(one['where'])} cannot reach {_said_of(where, reason)}"
        for one in replicas
        for where, reason in one["cannot_reach"].items()
    ]
    if not lines:
        return []
    return [
        "but not all nodes reach each other, so they cannot repair each other:",
        *lines,
        "check the network; if an address is wrong, set `advertise` on that node, restart it, and run "
        "`laila replicas members update`",
    ]


def quorum_words(found: Mapping[str, Any]) -> str:
    """Whether there is a quorum, and which operations work."""
    said = f"{found['fit']} of {found['count']} replicas answer and count"
    needed = found["needed"]
    if found["quorum"]:
        spare = found["fit"] - needed
        more = f"{spare} more may fail" if spare else "no other may fail"
        but = f" (except for {_names(count)}, see below)" if (count := found["lost"]["count"]) else ""
        return f"quorum: {said}, {needed} are needed; saves and loads work{but}, {more}"
    return (
        f"quorum LOST: {said}, {needed} are needed; saves and loads fail, saved versions are kept: "
        "bring replicas back. If a majority has lost its data for good, run `laila replicas recover`"
    )


def verify_lines(found: Mapping[str, Mapping[str, Mapping[str, Any]]], agreeing: Iterable[str]) -> list[str]:
    """The result for one name, or for several names only those on which the replicas differ."""
    agreed = set(agreeing)
    shown = [name for name in found if name not in agreed] if len(found) > 1 else list(found)
    rows = [
        [
            plain(name),
            plain(where),
            _verdict(one),
            _number(one["version"]),
            (one["digest"] or "-")[:16],
            _number(one["lag"]),
        ]
        for name in shown[:_MOST]
        for where, one in found[name].items()
    ]
    head = ["NAME", "REPLICA", "STATE", "VERSION", "DIGEST", "LAG"]
    lines = [table(head, rows), ""] if rows else []
    lines += [
        f"{plain(name)}: {_said_of(where, one['error'])}"
        for name in shown[:_MOST]
        for where, one in found[name].items()
        if one["error"]
    ]
    if len(shown) > _MOST:
        lines.append(f"and {len(shown) - _MOST:,} more names; --json has all")
    if len(agreed) == len(found):
        return [*lines, f"all replicas agree on {_names(len(found))}"]
    said = f"replicas agree on {len(agreed):,} of {_names(len(found))}"
    return [*lines, f"{said}; {_remedy(shown)} brings the others up to date"]


def _said_of(where: str, words: str) -> str:
    """The error of a replica, with its place named only once."""
    return plain(said_of(where, words))


def _remedy(names: Sequence[str]) -> str:
    """The command that repairs these names. `repair` without names compares only digests and would miss damage that was
    found by reading, so for many names it is `scrub`.
    """
    some = 3
    return (
        f"`laila replicas repair {' '.join(map(plain, names))}`"
        if len(names) <= some
        else "`laila replicas scrub`"
    )


def comparison_lines(found: Mapping[str, Any]) -> list[str]:
    """The names that differ, and the replicas that did not answer."""
    differing: Mapping[str, Mapping[str, Mapping[str, Any]]] = found["differing"]
    rows = [
        [
            plain(name),
            plain(where),
            "forgotten" if one["gone"] else _number(one["version"]),
            (one["digest"] or "-")[:16],
            plain(one["error"]),
        ]
        for name in list(differing)[:_MOST]
        for where, one in differing[name].items()
    ]
    lines = [table(["NAME", "REPLICA", "VERSION", "DIGEST", "WHY"], rows), ""] if rows else []
    if len(differing) > _MOST:
        lines.append(f"and {len(differing) - _MOST:,} more names; --json has all")
    lines += [_said_of(where, why) for where, why in found["unreachable"].items()]
    names = _names(found["names"])
    if differing:
        lines.append(f"{len(differing):,} of {names} differ; `laila replicas repair` brings them up to date")
    else:
        lines.append(f"all replicas that answer agree on {names}, by digests")
    return lines


def agree(replicas: Mapping[str, Mapping[str, Any]]) -> bool:
    """Whether all replicas of a name have the same version, undamaged and signed, or the same tombstone."""
    rows = list(replicas.values())
    return (
        all(one["valid"] and not one["error"] for one in rows) and len({one["digest"] for one in rows}) == 1
    )


def _verdict(one: Mapping[str, Any]) -> str:
    if one["exists"]:
        return "damaged" if not one["valid"] else "behind" if one["error"] else "ok"
    if one["valid"]:
        return "forgotten"
    return "missing" if one["lag"] else "no answer" if one["error"] else "absent"


def version_lines(versions: Sequence[Mapping[str, Any]]) -> list[str]:
    """The history of one name, oldest first."""
    rows = [
        [
            _number(one["version"]),
            when(one["at"]),
            "forgotten" if one["gone"] else "saved",
            (one["root"] or "-")[:16],
            (one["parent"] or "-")[:16],
        ]
        for one in versions
    ]
    return [table(["VERSION", "WHEN", "WHAT", "ROOT", "PARENT"], rows)]


def membership(view: Configuration) -> dict[str, Any]:
    """The members of a store, for JSON. A role is `member`, or during a change `joining` or `leaving`."""

    def role(member: Member) -> str:
        if member not in view.members:
            return "joining"
        return "leaving" if view.next and member not in view.next else "member"

    members = [{"id": member.id, "where": member.where, "role": role(member)} for member in view]
    return {"store": view.store, "number": view.number, "changing": bool(view.next), "members": members}


def member_lines(found: Mapping[str, Any]) -> list[str]:
    """The members of the store, and whether the membership is changing."""
    rows = [[plain(one["where"]), plain(one["id"])[:12], one["role"]] for one in found["members"]]
    lines = [
        f"store {found['store'][:12]}, membership {found['number']}",
        "",
        table(["REPLICA", "ID", "ROLE"], rows),
    ]
    if found["changing"]:
        lines += [
            "",
            "the membership is changing; if the process that changes it has died: laila replicas members resume",
        ]
    return lines


def _names(count: int) -> str:
    return f"{count:,} {'name' if count == 1 else 'names'}"


def _number(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def _problem(one: Mapping[str, Any]) -> str:
    return f"{plain(one['name'])}: {plain(one['replica'] or 'no replica')}: {plain(one['reason'])}"


def repair_lines(found: Mapping[str, Any]) -> list[str]:
    """The results of a repair, and its failures."""
    lines = [
        f"{_names(found['looked'])} compared, {found['repairs']:,} repaired, {size(found['bytes'])} moved "
        f"in {span(found['seconds'])}"
    ]
    lines += [f"{plain(where)}: was rebuilt, and counts again" for where in found["rebuilt"]]
    lines += [_said_of(where, reason) for where, reason in found["unreachable"].items()]
    failed = found["failed"]
    lines += map(_problem, failed[:_MOST])
    if (more := found["failures"] - min(len(failed), _MOST)) > 0:
        lines.append(f"and {more:,} more that failed")
    lines += [
        f"{plain(where)}: still {_names(count)} behind" for where, count in found["left"].items() if count
    ]
    if found["ok"]:
        lines.append("every replica has the newest version of every name that was compared")
    return lines


def scrub_lines(found: Mapping[str, Any]) -> list[str]:
    """The damaged files that a scrub found, and their repair."""
    damaged = found["damaged"]
    lines = [
        f"{found['looked']:,} files read ({size(found['bytes'])}) in {span(found['seconds'])}, "
        f"{f'{len(damaged):,} damaged' if damaged else 'none damaged'}"
    ]
    lines += map(_problem, damaged[:_MOST])
    lines += [_said_of(where, reason) for where, reason in found["unreachable"].items()]
    return [*lines, *(repair_lines(found["repair"]) if found["repair"] else [])]
