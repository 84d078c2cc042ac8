"""report.html: one file that opens without a network and is understood in ten seconds.

Everything that it shows is computed here, as plain data, from the run's result and history. The page (`report.html`
beside this module, and the sections in `page/`) only draws it. So the data can be tested without a browser, and a page
can be made again from the folder of a run.
"""

from __future__ import annotations

import base64
import hashlib
import html
import json
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.lab import evidence_page, junit, run_folder
from laila.lab.evidence_page import tile
from laila.lab.result import RunResult, StepResult
from laila.lab.run_folder import ENVIRONMENT, HISTORY, JUNIT, REPORT, RESULT, Folder, SavedRun

if TYPE_CHECKING:
    from laila.lab.checks.base import CheckContext

EVENTS = 2000
"""The most events that are listed, the last ones."""
_ENDINGS: Mapping[str, str] = {"kill": "killed", "exit": "exited by itself", "down": "stopped"}
"""Events that end a node, with the page's words for them."""
_LIFE = ("up", *_ENDINGS)
MEANING: Mapping[str, str] = {
    "prepare": "The lab could not make the nodes' network, volumes or secrets, so no check ran. The reason is the "
    "engine's or the system's.",
    "start": "A node or the client beside it did not come up. Its own log, linked below, says why.",
    "links": "Every node must list every other one as connected. A missing link means that "
    "a node was not reachable at its advertised address, or that the two did not accept each "
    "other's secret.",
    "lists": "Peering is symmetric: when one node lists another, the other must list it too, whichever "
    "node is asked.",
    "memory": "A node works on another's memory as on its own. A stored value must come back with the same "
    "type and bytes, its owner must see a replacement, and a forgotten entry must be gone.",
    "stranger": "A node that does not know the secret must get no link, must be in no list of peers, and must not "
    "disturb the others.",
    "crash": "A node may die at any moment. Its peers must see that in time, calls in flight must end with "
    "PeerLost, never with a wrong value or a hang, and the links must come back without help.",
    "durable": "An acknowledged write into a durable pool must survive kill -9.",
    "volume": "Nodes can share files only where locks exclude each other and loads see all writes. An UNSAFE volume is "
    "no fault of the nodes: use another volume, or a lock service beside it, as the reason says.",
    "full": "A full volume must refuse writes and keep the old version; when there is room again, writes must succeed.",
    "read-only": "A reader on a read-only mount must be able to load all versions, new ones too, and to change none.",
    "damage": "Changed bytes, versions signed with an unknown key and old versions that were put back must never be "
    "served.",
    "judge-register": "Reads and writes through all nodes must behave as on a single store: no read may give an older "
    "version than an earlier one. A writer that dies at any instruction leaves the old version or the new one, whole.",
    "judge-lock": "Two holders of one lock at the same time overwrite each other's work. The next holder must have a "
    "greater fencing token, so that storage can refuse a late write of a dead one.",
    "judge-registrations": "Every node must list every acknowledged registration.",
    "judge-convergence": "After all faults are healed, replicas must become equal without help.",
    "judge-set": "An acknowledged element must stay on every list. A removed one must not come back, for example "
    "from a node that missed the removal.",
    "hurt": "Bytes that a disk damaged must never be served, must be found, and must be repaired from other replicas.",
    "inside": "A node goes on after an unexpected error, but may have dropped the operation. Its log has "
    "the details.",
    "remove": "A run must leave nothing behind. `laila lab gc` removes what is still there.",
}


def write(
    folder: Folder,
    context: CheckContext,
    steps: Iterable[StepResult],
    environment: Mapping[str, Any],
    *,
    started: float,
    reason: str,
    left: Sequence[str] = (),
) -> RunResult:
    """Write the result of a run into its folder, with junit.xml and the page. `reason`: why it has this driver."""
    facts = {k: v for k, v in context.facts.items() if isinstance(v, str | int | float | dict | list | tuple)}
    result = RunResult(
        run_id=context.driver.run.run_id,
        topology=context.topology.name,
        driver=context.driver.name,
        driver_reason=reason,
        nodes=context.names,
        seed=environment["seed"],
        command=environment["command"],
        started=started,
        seconds=context.history.now(),
        steps=tuple(steps),
        facts={**facts, "operations": dict(context.history.counts)},
        left_behind=tuple(left),
    )
    result.save(folder.result)
    publish(SavedRun(folder.path, result, context.history, environment))
    return result


def publish(run: SavedRun) -> None:
    """Write junit.xml and the page into the run's folder."""
    (run.path / JUNIT).write_bytes(junit.render(run.result))
    (run.path / REPORT).write_text(render(run), encoding="utf-8")


def render(run: SavedRun) -> str:
    """The page as text."""
    result, data = run.result, page_data(run)
    page = _page()
    fills = {
        "TITLE": html.escape(f"{result.verdict.value}: laila lab, {result.topology}"),
        "VERDICT": result.verdict.value,
        "HEADLINE": result.verdict.value.upper(),
        "SENTENCE": html.escape(result.sentence),
        "PLAIN": _plain(data),
        "SCRIPTS": " ".join(_hashes(page)),
        "DATA": json.dumps(data, separators=(",", ":"), default=str).replace("<", "\\u003c"),
    }
    page = re.sub(r"@@([A-Z]+)@@", lambda mark: fills[mark[1]], page)
    return page.encode("utf-8", "backslashreplace").decode(
        "utf-8"
    )  # a client's texts may have lone surrogates


def from_folder(folder: str | Path) -> str:
    """The page of a run, made again from its folder alone. Raises BadConfig when it is not the folder of a run."""
    with run_folder.trusting(folder):
        return render(run_folder.read(folder))


def page_data(run: SavedRun) -> dict[str, Any]:
    """All data that the page draws. Times are seconds since the run began."""
    result, events, environment = run.result, run.told.events, run.environment
    end = max([result.seconds, *(event["t"] for event in events)])
    faults = evidence_page.faults(result.facts, events, end)
    ops = evidence_page.operations(run.told)
    stranger = str((environment.get("topology") or {}).get("stranger", {}).get("name", "stranger"))
    named = [*result.nodes, *(event["node"] for event in events if event.get("node") == stranger)]
    named += [node for fault in faults for node in fault["nodes"]] + ops["tables"]["node"]
    names = list(dict.fromkeys(named))
    lanes = [
        {**lane(name, names, name in result.nodes, events, end), "stranger": name == stranger}
        for name in names
    ]
    logs = [f"logs/{one['name']}.log" for one in lanes if one["life"] or not one["stranger"]]
    fields = {key: value for key, value in result.to_dict().items() if key != "facts"}
    return {
        "result": fields,
        "when": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(result.started)),
        "end": end,
        "tiles": tiles(result, len(result.nodes), events),
        "meaning": {
            step.key: MEANING.get(step.key, "") for step in result.steps if step.state in ("failed", "error")
        },
        "shown": evidence_page.shown(result),
        "notShown": evidence_page.not_shown(result, environment),
        "whys": evidence_page.whys(result.facts),
        "faults": faults,
        "lanes": lanes,
        "ops": ops,
        "shared": evidence_page.volume(result.facts),
        "events": events[-EVENTS:],
        "environment": environment,
        "files": [
            name for name in (HISTORY, RESULT, ENVIRONMENT, JUNIT, *logs) if (run.path / name).is_file()
        ],
    }


def _page() -> str:
    """The page's template. `<!-- name -->` is replaced by the file with that name in `page/`."""
    folder = resources.files("laila.lab")
    page = folder.joinpath("report.html").read_text(encoding="utf-8")
    return re.sub(
        r"<!-- ([a-z-]+\.(?:html|css)) -->",
        lambda mark: folder.joinpath("page", mark[1]).read_text(encoding="utf-8").strip(),
        page,
    )


def _hashes(page: str) -> list[str]:
    """The hashes of the page's scripts, for its content security policy. Scripts in the run's data cannot run."""
    scripts = re.findall(r"<script>(.*?)</script>", page, re.DOTALL)
    digests = [hashlib.sha256(script.encode()).digest() for script in scripts]
    return [f"'sha256-{base64.b64encode(digest).decode()}'" for digest in digests]


def _plain(data: Mapping[str, Any]) -> str:
    """Results and skipped parts as a plain list, for browsers without scripts."""
    words = {"ok": "ok", "illegal": "FAILED", "unknown": "unknown"}
    lines = [f"{words[one['verdict']]}: {one['check']}" for one in data["shown"]]
    lines += [f"{one['title']}: {one['kind']}: {one['text']}" for one in data["whys"]]
    lines += [f"not shown: {one['what']}{': ' * bool(one['why'])}{one['why']}" for one in data["notShown"]]
    return "".join(f"<li>{html.escape(line)}</li>" for line in lines)


def lane(
    name: str, names: Sequence[str], member: bool, events: Sequence[Mapping[str, Any]], end: float
) -> dict[str, Any]:
    """One node over time. Its view of its peers is drawn for members only, because a stranger has no peers."""
    own = [event for event in events if event.get("node") == name]
    return {
        "name": name,
        "life": life(name, events, end),
        "sees": {peer: sight(name, peer, events, end) for peer in names if member and peer != name},
        "refused": [event["t"] for event in own if event["what"] == "refused"],
        "bad": [[event["t"], event["text"]] for event in own if event["what"] == "bad"],
    }


def life(node: str, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """The times at which the node ran, each with its end (`_ENDINGS`; empty: it still ran at the end of the run).

    An `up` event of a running node starts no new span: the node was only paused.
    """
    own = (event for event in events if event.get("node") == node)
    return _spans(((one["t"], _ENDINGS.get(one["what"], "")) for one in own if one["what"] in _LIFE), end)


def sight(node: str, peer: str, events: Iterable[Mapping[str, Any]], end: float) -> list[dict[str, Any]]:
    """The times at which `node` itself listed `peer` as connected. A span that ended while both ran says `lost`."""
    marks: list[tuple[float, str]] = []
    for event in events:
        if event.get("node") != node:
            continue
        if event["what"] in _ENDINGS:
            marks.append((event["t"], "died"))
        elif event.get("peer") == peer and event["what"] == "lost":
            marks.append((event["t"], "lost"))
        elif event.get("peer") == peer and event["what"] in ("link", "healed"):
            marks += [(event["t"], "renewed"), (event["t"], "")]
    return _spans(marks, end)


def _spans(marks: Iterable[tuple[float, str]], end: float) -> list[dict[str, Any]]:
    """The spans between these times. A mark with a word ends the open span, an empty one begins one if none is open."""
    spans: list[dict[str, Any]] = []
    for at, ended in marks:
        lasts = bool(spans) and not spans[-1]["ended"]
        if lasts and ended:
            spans[-1] |= {"to": at, "ended": ended}
        elif not lasts and not ended:
            spans.append({"from": at, "to": end, "ended": ""})
    return spans


def tiles(result: RunResult, nodes: int, events: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """The numbers that readers need first."""
    found = evidence_page.tiles(result.facts)
    seen = {
        (event["node"], event["peer"])
        for event in events
        if event["what"] == "link" and event["peer"] in result.nodes
    }
    if seen or any(step.key == "links" for step in result.steps):
        found.append(tile(f"{len(seen)} / {nodes * (nodes - 1)}", "directed links shook hands"))
    operations = sum(result.facts.get("operations", {}).values())
    found.append(tile(f"{operations:,}", "operations from inside the nodes"))
    if crash := result.facts.get("crash"):
        late = max(crash["lost_seen"].values())
        found.append(tile(f"{late:.2f} s", f"until all saw {crash['victim']} die"))
        found.append(tile(f"{crash['healed']:.1f} s", "from its start to all links healed"))
    if "acknowledged" in result.facts:
        known, lost = result.facts["acknowledged"], result.facts.get("lost", 0)
        text = f"of {known:,} acknowledged writes lost" if lost else "acknowledged writes, none lost"
        found.append(tile(f"{lost or known:,}", text, bool(lost)))
    return found
