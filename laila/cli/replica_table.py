"""Text output of `laila replicas`: one line per replica, and its errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from laila.cli.output import when
from laila.system.display.formatting import plain, size, table

_MAX_NAMES = 20


def status_lines(report: Mapping[str, Any]) -> list[str]:
    """A sentence about the quorum, a table of the replicas, and their errors."""
    replicas = report["replicas"]
    rows = [
        [
            plain(item["address"]),
            item["state"],
            "leader" if item["leader"] else "follower" if item["voter"] else "learner",
            *(_number(item[key]) for key in ("rows", "lag")),
            *("-" if item[key] is None else size(item[key]) for key in ("bytes", "free_bytes")),
            _number(item["quarantined"]),
            plain(item["version"] or "-"),
        ]
        for item in replicas
    ]
    count = f"{sum(item['state'] == 'ok' for item in replicas)} of {len(replicas)} replicas are ok"
    verdict = "the store has a quorum" if report["quorum"] else "there is NO QUORUM, so reads and writes fail"
    errors = _errors((item["address"], item["error"]) for item in replicas)
    answering = {item["address"] for item in replicas if item["state"] != "unreachable"}
    errors += [
        f"{plain(item['address'])} cannot reach {plain(address)}: {plain(reason)}"
        for item in replicas
        for address, reason in item["cannot_reach"].items()
        if address in answering
    ]
    head = ["REPLICA", "STATE", "ROLE", "ROWS", "LAG", "SIZE", "FREE", "QUARANTINED", "VERSION"]
    notes = [*errors, *_upgrade_lines(report)]
    return [f"{count}; {verdict}", "", table(head, rows), *(["", *notes] if notes else [])]


def _upgrade_lines(report: Mapping[str, Any]) -> list[str]:
    levels = [item["supported_level"] for item in report["replicas"]]
    if report["mixed_versions"]:
        is_finished = min(filter(None, levels)) < (report["level"] or 0)
        advice = "upgrade the older ones" if is_finished else "complete the upgrade, or roll it back"
        return [f"the members run different versions; {advice}"]
    if report["level"] and None not in levels and min(levels) > report["allowed_level"]:
        return [
            "all members are upgraded, and can be rolled back until you run `laila replicas finish-upgrade`"
        ]
    return []


def comparison_lines(report: Mapping[str, Any]) -> list[str]:
    """The hash of each replica's table."""
    replicas = report["replicas"]
    rows = [[plain(address), item["hash"] or "-"] for address, item in replicas.items()]
    verdict = "all replicas agree" if report["ok"] else "NOT all replicas agree"
    errors = _errors((address, item["error"]) for address, item in replicas.items())
    return [table(["REPLICA", "HASH"], rows), "", *errors, f"{verdict} at revision {report['revision']}"]


def verify_lines(verdicts: Mapping[str, Mapping[str, Mapping[str, Any]]]) -> list[str]:
    """Each replica's version of each artifact."""
    results = [
        (name, address, item) for name, replicas in verdicts.items() for address, item in replicas.items()
    ]
    rows = [
        [
            plain(name),
            plain(address),
            _number(item["version"]),
            (item["digest"] or "-")[:16],
            plain(item["error"] or "ok"),
        ]
        for name, address, item in results
    ]
    agreeing = len(verdicts) - len({name for name, _, item in results if item["error"]})
    return [
        table(["NAME", "REPLICA", "VERSION", "DIGEST", "STATE"], rows),
        "",
        f"{agreeing} of {len(verdicts)} names agree",
    ]


def scrub_lines(report: Mapping[str, Any]) -> list[str]:
    """What each replica read, and what was wrong."""
    replicas = report["replicas"]
    rows = [
        [
            plain(address),
            _number(item["rows"]),
            size(item["bytes"]),
            str(len(item["repaired"])),
            str(len(item["lost"])),
        ]
        for address, item in replicas.items()
    ]
    lines = _errors((address, item["error"]) for address, item in replicas.items())
    for address, item in replicas.items():
        lines += [f"{plain(address)}: repaired {plain(name)}" for name in item["repaired"][:_MAX_NAMES]]
        lines += [
            f"{plain(address)}: no replica has {plain(name)} intact; write it again, or restore a backup"
            for name in item["lost"][:_MAX_NAMES]
        ]
    return [
        table(["REPLICA", "ROWS", "READ", "REPAIRED", "LOST"], rows),
        "",
        *(lines or ["nothing is damaged"]),
    ]


def version_lines(versions: Sequence[Mapping[str, Any]]) -> list[str]:
    """The history of one name, oldest first."""
    rows = [
        [_number(item["version"]), when(item["at"]), (item["root"] or "-")[:16], (item["parent"] or "-")[:16]]
        for item in versions
    ]
    return [table(["VERSION", "WHEN", "ROOT", "PARENT"], rows)]


def member_lines(report: Mapping[str, Any]) -> list[str]:
    rows = [
        [plain(item["address"]), item["id"], "member" if item["voter"] else "learner"]
        for item in report["members"]
    ]
    return [f"store {report['store'][:8]}", "", table(["REPLICA", "ID", "ROLE"], rows)]


def _errors(pairs: Iterable[tuple[str, str]]) -> list[str]:
    return [f"{plain(address)}: {plain(error)}" for address, error in pairs if error]


def _number(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"
