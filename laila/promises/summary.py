"""What laila's steps add to the report: the sentence of a successful check, and the numbers at the top of the page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from laila.lab.report.result import Summary, Tile

Findings = Mapping[str, Any]


def summarize(findings: Findings, nodes: Sequence[str], events: Iterable[Findings], judged: bool) -> Summary:
    """Summarize a run. `judged` is true if it included a trial."""
    tiles = (*_storage_tiles(findings), *_link_tiles(nodes, events), *_crash_tiles(findings))
    return Summary(_sentence(findings, len(nodes), judged), tiles, dict(findings))


def _sentence(findings: Findings, count: int, judged: bool) -> str:
    nodes = f"{count} nodes peer with each other"
    if "volume" in findings and judged:
        damage = ", nothing damaged served" if "damage" in findings else ""
        return (
            f"{nodes} and share one volume: one holder at a time, nothing lost, nothing stale{damage}; "
            "every fault healed."
        )
    if "replica_damage" in findings:
        return (
            f"{nodes}, and their replicas answer as one store: every read is of the newest version, nothing "
            "acknowledged is missing, nothing damaged served; every fault healed."
        )
    return "" if judged else f"{nodes}, and every fault healed."  # the lab describes a trial itself


def _storage_tiles(findings: Findings) -> Iterator[Tile]:
    if (damage := findings.get("replica_damage")) is not None:
        yield _repair_tile(damage)
    if (verdict := findings.get("volume")) is not None:
        mount = verdict["mount"].get("fstype", "unknown")
        answer = verdict["answer"]
        where = f"{mount}, one kernel" if verdict["one_kernel"] else mount
        yield Tile(answer, f"locks on the volume ({where})", answer == "UNSAFE")
    if (bad_files := findings.get("damage")) is not None:
        yield _refusal_tile(bad_files)


def _repair_tile(damage: Findings) -> Tile:
    if damage["served"]:
        return Tile(f"{damage['served']}", f"of {damage['loads']} loads wrong after damage", True)
    if "seconds" not in damage:
        return Tile(f"{damage['cases']}", "damaged files, not all repaired", True)
    return Tile(f"{damage['cases']}", f"damaged files, never served, repaired in {damage['seconds']:.1f} s")


def _refusal_tile(damage: Findings) -> Tile:
    cases = damage["cases"]
    if served := sum(bool(case["served"]) for case in cases):
        return Tile(f"{served} / {len(cases)}", "damaged, forged or old files served", True)
    if damage["wrong"]:
        return Tile(f"{damage['wrong']}", "refusals of bad files for a wrong reason", True)
    return Tile(f"{len(cases)}", "damaged, forged and old files, refused by every node")


def _link_tiles(nodes: Sequence[str], events: Iterable[Findings]) -> Iterator[Tile]:
    seen = {
        (event["node"], event["peer"])
        for event in events
        if event["what"] == "link" and event["peer"] in nodes
    }
    if seen:
        yield Tile(f"{len(seen)} / {len(nodes) * (len(nodes) - 1)}", "directed links connected")


def _crash_tiles(findings: Findings) -> Iterator[Tile]:
    if crash := findings.get("crash"):
        slowest = max(crash["lost_seen"].values())
        yield Tile(f"{slowest:.2f} s", f"until all saw {crash['victim']} die")
        yield Tile(f"{crash['healed']:.1f} s", "from its restart until all links healed")
    if "acknowledged" in findings:
        known = findings["acknowledged"]
        lost = findings.get("lost", 0)
        text = f"of {known:,} acknowledged writes lost" if lost else "acknowledged writes, none lost"
        yield Tile(f"{lost or known:,}", text, bool(lost))
