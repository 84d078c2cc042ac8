"""`laila agents` and `laila results`: the agents that share a directory, and their published results."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from datetime import datetime
from typing import Any

from laila.artifacts import TrustSet
from laila.cli.command import command, option, trust_options
from laila.cli.output import tell, trust_set, when
from laila.common.display.formatting import plain, span, table
from laila.errors import BadConfig, NotFound
from laila.stores.agents.agent import AgentDirectory

_TRUST = """
Trusted signers: the keys given by --trust, and those certified by the authority of the cluster with the
--secret-file. Without either: this node's or user's own key, and the cluster of LAILA_SECRET_FILE. Files of other
signers are listed as untrusted, and never printed.

exit codes: 0 listed or printed; 1 no such directory or result, or no trusted one; 2 wrong arguments."""
_COMMON = (option("--store PATH", "the directory that the agents share", required=True), *trust_options())
_RESULT_HEAD = ["TASK", "AGENT", "STATUS", "SIGNED BY", "PUBLISHED"]


def _directory(arguments: argparse.Namespace) -> AgentDirectory:
    # with explicit keys or a secret, no key is created for this user
    return AgentDirectory(arguments.store, trust_set(arguments) or TrustSet.default())


@command(
    "List the agents that are registered in a shared directory, and which of them are alive.\n" + _TRUST,
    "examples:\n  laila agents --store /mnt/shared/coordination\n"
    "  laila agents --store /mnt/shared/coordination --active --capability resize --json",
    *_COMMON,
    option("--active", "only those that are alive"),
    option("--capability NAME", "only those with this capability"),
)
def agents(arguments: argparse.Namespace) -> None:
    found = _directory(arguments).agents()
    if arguments.active:
        found = [one for one in found if one["status"] == "active"]
    if arguments.capability is not None:
        found = [one for one in found if arguments.capability in one.get("capabilities", ())]
    head = ["AGENT", "STATUS", "SEEN", "NODE", "CAPABILITIES", "SIGNED BY", "REGISTERED"]
    _list(arguments, "agent", found, head, _agent_row)


def _agent_row(one: dict[str, Any]) -> list[str]:
    return [
        one["agent_id"] or "-",
        one["status"],
        f"{span(one['age'])} ago" if one.get("age") is not None else "-",
        one.get("node") or "-",
        ",".join(one.get("capabilities", ())) or "-",
        _node(one),
        _time(one["registered_at"]),
    ]


@command(
    "List the results in a shared directory, or print the first result of one task.\n" + _TRUST,
    "examples:\n  laila results --store /mnt/shared/coordination\n"
    "  laila results --store /mnt/shared/coordination task-001 --wait 60",
    option("[TASK]", "print the result of this task, as JSON"),
    *_COMMON,
    option("--all", "with TASK: a line for each agent's result, instead of the first result"),
    option("--wait SECONDS", "with TASK: wait so long for a result", default=0.0),
)
def results(arguments: argparse.Namespace) -> None:
    if arguments.task is None and (arguments.all or arguments.wait):
        raise BadConfig("--all and --wait are about one task; give its id")
    if not 0 <= arguments.wait < 86_400 * 365:
        raise BadConfig(f"--wait {arguments.wait:g} is out of range; give seconds from 0")
    directory = _directory(arguments)
    if arguments.task is None:
        _list(arguments, "result", directory.results(), _RESULT_HEAD, _result_row)
        return
    first = directory.wait_result(arguments.task, arguments.wait) if arguments.wait else None
    if arguments.all:
        _list(arguments, "result", directory.get_results(arguments.task), _RESULT_HEAD, _result_row)
        return
    found = first or directory.get_result(arguments.task)
    if found is None:
        raise NotFound(
            f"task {arguments.task!r} has no result in {arguments.store}; wait for one with --wait SECONDS"
        )
    tell(arguments, found, json.dumps(found["result"], indent=2, ensure_ascii=False))


def _result_row(one: dict[str, Any]) -> list[str]:
    return [one["task_id"], one["agent_id"] or "-", one["status"], _node(one), _time(one["timestamp"])]


def _list(
    arguments: argparse.Namespace,
    kind: str,
    found: list[dict[str, Any]],
    head: list[str],
    row: Callable[[dict[str, Any]], list[str]],
) -> None:
    """Print a table of all, and the problem of each that has one."""
    rows = [list(map(plain, row(one))) for one in found]
    problems = [
        "\n" + f"{cells[0]}: {plain(one['problem'])}"
        for one, cells in zip(found, rows, strict=True)
        if one.get("problem")
    ]
    text = "\n".join([table(head, rows), *problems]) if found else f"no {kind}"
    tell(arguments, {"store": arguments.store, "count": len(found), f"{kind}s": found}, text)


def _node(one: dict[str, Any]) -> str:
    """The short id of the signer's node; for an unknown signer the beginning of its key."""
    said = one.get("signed_by") or ""
    if said.startswith("node "):
        return str(said[5:13])
    return f"key {one['signer'][:8]}…" if one.get("signer") else "-"


def _time(text: str | None) -> str:
    """An ISO time as local time; other texts unchanged."""
    if not text:
        return "-"
    try:
        return when(datetime.fromisoformat(text).timestamp())
    except ValueError:
        return text
