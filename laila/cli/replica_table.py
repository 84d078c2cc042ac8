"""Text output of `laila replicas`: one line per replica, and its errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from laila.cli.output import when
from laila.common.display.formatting import plain, quantity, size, span, table
from laila.stores.replicated.model.configuration import Configuration, Member
from laila.stores.replicated.model.quorum_call import accept_advice, with_location

STATE_LABELS = {"rebuilding": "being rebuilt", "foreign": "another store's"}
"""Labels for the replica states that are not shown by name."""
_MAX_ROWS = 50


def status_lines(report: Mapping[str, Any]) -> list[str]:
    """A sentence about the quorum, a table of the replicas, and their errors."""
    rows = [
        [
            plain(item["where"]),
            STATE_LABELS.get(item["state"], item["state"]),
            *(_number(item.get(key)) for key in ("names", "behind", "suspect", "quarantined", "number")),
        ]
        for item in report["replicas"]
    ]
    head = ["REPLICA", "STATE", "NAMES", "BEHIND", "SUSPECT", "QUARANTINED", "MEMBERSHIP"]
    lines = [quorum_summary(report), *_reachability_lines(report["replicas"]), "", table(head, rows)]
    errors = [
        _replica_error(item["where"], item["error"]) for item in report["replicas"] if item.get("error")
    ]
    errors += [f"{plain(name)}: {plain(accept_advice(name))}" for name in report["lost"]["names"][:_MAX_ROWS]]
    if report["lost"]["count"] > _MAX_ROWS:
        errors.append(
            f"and {report['lost']['count'] - _MAX_ROWS:,} more names that are lost; --json lists them"
        )
    return [*lines, *(["", *errors] if errors else [])]


def _reachability_lines(replicas: Sequence[Mapping[str, Any]]) -> list[str]:
    """The nodes that cannot reach members which answer this command, and what to do."""
    lines = [
        f"  {plain(item['where'])} cannot reach {_replica_error(where, reason)}"
        for item in replicas
        for where, reason in item["cannot_reach"].items()
    ]
    if not lines:
        return []
    return [
        "but not all nodes reach each other, so they cannot repair each other:",
        *lines,
        "check the network; if an address is wrong, set `advertise` on that node, restart it, and run "
        "`laila replicas members update`",
    ]


def quorum_summary(report: Mapping[str, Any]) -> str:
    """Whether there is a quorum, and which operations work."""
    summary = f"{report['fit']} of {report['count']} replicas answer and count"
    needed = report["needed"]
    if report["quorum"]:
        spare = report["fit"] - needed
        more = f"{spare} more may fail" if spare else "no other may fail"
        exception = (
            f" (except for {quantity(count, 'name')}, see below)"
            if (count := report["lost"]["count"])
            else ""
        )
        return f"quorum: {summary}, {needed} are needed; saves and loads work{exception}, {more}"
    return (
        f"quorum LOST: {summary}, {needed} are needed; saves and loads fail, saved versions are kept: "
        "bring replicas back. If a majority has lost its data permanently, run `laila replicas recover`"
    )


def verify_lines(report: Mapping[str, Mapping[str, Mapping[str, Any]]], agreeing: Iterable[str]) -> list[str]:
    """Format the result for one name. For several names, list only those on which the replicas differ."""
    agreed = set(agreeing)
    shown = [name for name in report if name not in agreed] if len(report) > 1 else list(report)
    rows = [
        [
            plain(name),
            plain(where),
            _verdict(item),
            _number(item["version"]),
            (item["digest"] or "-")[:16],
            _number(item["lag"]),
        ]
        for name in shown[:_MAX_ROWS]
        for where, item in report[name].items()
    ]
    head = ["NAME", "REPLICA", "STATE", "VERSION", "DIGEST", "LAG"]
    lines = [table(head, rows), ""] if rows else []
    lines += [
        f"{plain(name)}: {_replica_error(where, item['error'])}"
        for name in shown[:_MAX_ROWS]
        for where, item in report[name].items()
        if item["error"]
    ]
    if len(shown) > _MAX_ROWS:
        lines.append(f"and {len(shown) - _MAX_ROWS:,} more names; --json lists them")
    if len(agreed) == len(report):
        return [*lines, f"all replicas agree on {quantity(len(report), 'name')}"]
    summary = f"replicas agree on {len(agreed):,} of {quantity(len(report), 'name')}"
    return [*lines, f"{summary}; {_remedy(shown)} brings the others up to date"]


def _replica_error(where: str, error: str) -> str:
    """The error of a replica, with its place named only once."""
    return plain(with_location(where, error))


def _remedy(names: Sequence[str]) -> str:
    """Return the command that repairs these names.

    For many names it is `scrub`, because `repair` without names compares only digests and would miss damage that was
    found by reading.
    """
    max_names = 3
    return (
        f"`laila replicas repair {' '.join(map(plain, names))}`"
        if len(names) <= max_names
        else "`laila replicas scrub`"
    )


def comparison_lines(report: Mapping[str, Any]) -> list[str]:
    """The names that differ, and the replicas that did not answer."""
    differing: Mapping[str, Mapping[str, Mapping[str, Any]]] = report["differing"]
    rows = [
        [
            plain(name),
            plain(where),
            "forgotten" if item["gone"] else _number(item["version"]),
            (item["digest"] or "-")[:16],
            plain(item["error"]),
        ]
        for name in list(differing)[:_MAX_ROWS]
        for where, item in differing[name].items()
    ]
    lines = [table(["NAME", "REPLICA", "VERSION", "DIGEST", "WHY"], rows), ""] if rows else []
    if len(differing) > _MAX_ROWS:
        lines.append(f"and {len(differing) - _MAX_ROWS:,} more names; --json lists them")
    lines += [_replica_error(where, why) for where, why in report["unreachable"].items()]
    names = quantity(report["names"], "name")
    if differing:
        lines.append(f"{len(differing):,} of {names} differ; `laila replicas repair` brings them up to date")
    else:
        lines.append(f"all replicas that answer agree on {names}, by digests")
    return lines


def agree(replicas: Mapping[str, Mapping[str, Any]]) -> bool:
    """Whether all replicas of a name have the same version, undamaged and signed, or the same tombstone."""
    rows = list(replicas.values())
    return (
        all(item["valid"] and not item["error"] for item in rows)
        and len({item["digest"] for item in rows}) == 1
    )


def _verdict(item: Mapping[str, Any]) -> str:
    if item["exists"]:
        return "damaged" if not item["valid"] else "behind" if item["error"] else "ok"
    if item["valid"]:
        return "forgotten"
    return "missing" if item["lag"] else "no answer" if item["error"] else "absent"


def version_lines(versions: Sequence[Mapping[str, Any]]) -> list[str]:
    """The history of one name, oldest first."""
    rows = [
        [
            _number(item["version"]),
            when(item["at"]),
            "forgotten" if item["gone"] else "saved",
            (item["root"] or "-")[:16],
            (item["parent"] or "-")[:16],
        ]
        for item in versions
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


def member_lines(report: Mapping[str, Any]) -> list[str]:
    """The members of the store, and whether the membership is changing."""
    rows = [[plain(item["where"]), plain(item["id"])[:12], item["role"]] for item in report["members"]]
    lines = [
        f"store {report['store'][:12]}, membership {report['number']}",
        "",
        table(["REPLICA", "ID", "ROLE"], rows),
    ]
    if report["changing"]:
        lines += [
            "",
            "the membership is changing; if the process that changes it has died: laila replicas members resume",
        ]
    return lines


def _number(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def _problem(item: Mapping[str, Any]) -> str:
    return f"{plain(item['name'])}: {plain(item['replica'] or 'no replica')}: {plain(item['reason'])}"


def repair_lines(report: Mapping[str, Any]) -> list[str]:
    """The results of a repair, and its failures."""
    lines = [
        f"{quantity(report['checked'], 'name')} compared, {report['repairs']:,} repaired, "
        f"{size(report['bytes'])} moved in {span(report['seconds'])}"
    ]
    lines += [f"{plain(where)}: was rebuilt, and counts again" for where in report["rebuilt"]]
    lines += [_replica_error(where, reason) for where, reason in report["unreachable"].items()]
    failed = report["failed"]
    lines += map(_problem, failed[:_MAX_ROWS])
    if (more := report["failures"] - min(len(failed), _MAX_ROWS)) > 0:
        lines.append(f"and {more:,} more that failed")
    lines += [
        f"{plain(where)}: still {quantity(count, 'name')} behind"
        for where, count in report["left"].items()
        if count
    ]
    if report["ok"]:
        lines.append("every replica has the newest version of every name that was compared")
    return lines


def scrub_lines(report: Mapping[str, Any]) -> list[str]:
    """The damaged files that a scrub found, and their repair."""
    damaged = report["damaged"]
    lines = [
        f"{report['checked']:,} files read ({size(report['bytes'])}) in {span(report['seconds'])}, "
        f"{f'{len(damaged):,} damaged' if damaged else 'none damaged'}"
    ]
    lines += map(_problem, damaged[:_MAX_ROWS])
    lines += [_replica_error(where, reason) for where, reason in report["unreachable"].items()]
    return [*lines, *(repair_lines(report["repair"]) if report["repair"] else [])]
