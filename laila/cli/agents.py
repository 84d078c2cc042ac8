"""`laila agents` and `laila results`: the agents that share a directory, and their published results."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from datetime import datetime
from typing import Any

from laila.artifacts import TrustSet
from laila.artifacts.stores.agents.agent import AgentDirectory
from laila.cli.command import command, option, trust_options
from laila.cli.output import print_result, trust_set, when
from laila.errors import BadConfig, NotFound
from laila.system.display.formatting import plain, span, table

_TRUST_HELP = """
Trusted signers are the keys given with --trust and those certified under the secret in --secret-file.
Without either option, the key of this node or user and the secret in LAILA_SECRET_FILE are used.
Files from other signers are listed as untrusted, and their content is never printed.

exit codes: 0 success; 1 no such directory, or no trusted result; 2 invalid arguments."""
_COMMON = (option("--store PATH", "the directory that the agents share", required=True), *trust_options())
_RESULT_HEAD = ["TASK", "AGENT", "STATUS", "SIGNED BY", "PUBLISHED"]


def _directory(arguments: argparse.Namespace) -> AgentDirectory:
    # with explicit keys or a secret, no key is created for this user
    return AgentDirectory(arguments.store, trust_set(arguments) or TrustSet.default())


@command(
    "List the agents that are registered in a shared directory, and which of them are alive.\n" + _TRUST_HELP,
    "examples:\n  laila agents --store /mnt/shared/coordination\n"
    "  laila agents --store /mnt/shared/coordination --json",
    *_COMMON,
)
def agents(arguments: argparse.Namespace) -> None:
    head = ["AGENT", "STATUS", "SEEN", "NODE", "CAPABILITIES", "SIGNED BY", "REGISTERED"]
    _list(arguments, "agent", _directory(arguments).agents(), head, _agent_row)


def _agent_row(record: dict[str, Any]) -> list[str]:
    return [
        record["agent_id"] or "-",
        record["status"],
        f"{span(record['age'])} ago" if record.get("age") is not None else "-",
        record.get("node") or "-",
        ",".join(record.get("capabilities", ())) or "-",
        _node(record),
        _time(record["registered_at"]),
    ]


@command(
    "List the results in a shared directory, or print the first result of one task.\n" + _TRUST_HELP,
    "examples:\n  laila results --store /mnt/shared/coordination\n"
    "  laila results --store /mnt/shared/coordination task-001 --wait 60",
    option("[TASK]", "print the result of this task, as JSON"),
    *_COMMON,
    option("--all", "with TASK: list every agent's result instead of printing the first"),
    option("--wait SECONDS", "with TASK: how long to wait for a result", default=0.0),
)
def results(arguments: argparse.Namespace) -> None:
    if arguments.task is None and (arguments.all or arguments.wait):
        raise BadConfig("--all and --wait apply to one task; specify its id")
    if not 0 <= arguments.wait < 86_400 * 365:
        raise BadConfig(
            f"--wait {arguments.wait:g} is out of range; it must be a non-negative number of seconds"
        )
    directory = _directory(arguments)
    if arguments.task is None:
        _list(arguments, "result", directory.results(), _RESULT_HEAD, _result_row)
        return
    first = directory.wait_result(arguments.task, arguments.wait) if arguments.wait else None
    if arguments.all:
        _list(arguments, "result", directory.get_results(arguments.task), _RESULT_HEAD, _result_row)
        return
    result = first or directory.get_result(arguments.task)
    if result is None:
        raise NotFound(
            f"task {arguments.task!r} has no result in {arguments.store}; wait for one with --wait SECONDS"
        )
    print_result(arguments, result, json.dumps(result["result"], indent=2, ensure_ascii=False))


def _result_row(record: dict[str, Any]) -> list[str]:
    return [
        record["task_id"],
        record["agent_id"] or "-",
        record["status"],
        _node(record),
        _time(record["timestamp"]),
    ]


def _list(
    arguments: argparse.Namespace,
    kind: str,
    listed: list[dict[str, Any]],
    head: list[str],
    row: Callable[[dict[str, Any]], list[str]],
) -> None:
    """Print a table of all items, followed by any problems."""
    rows = [list(map(plain, row(record))) for record in listed]
    problems = [
        "\n" + f"{cells[0]}: {plain(record['problem'])}"
        for record, cells in zip(listed, rows, strict=True)
        if record.get("problem")
    ]
    text = "\n".join([table(head, rows), *problems]) if listed else f"no {kind}s"
    print_result(arguments, {"store": arguments.store, "count": len(listed), f"{kind}s": listed}, text)


def _node(record: dict[str, Any]) -> str:
    """The short id of the signer's node; for an unknown signer the beginning of its key."""
    signed_by = record.get("signed_by") or ""
    if signed_by.startswith("node "):
        return str(signed_by[5:13])
    return f"key {record['signer'][:8]}…" if record.get("signer") else "-"


def _time(text: str | None) -> str:
    """An ISO time as local time; any other string unchanged."""
    if not text:
        return "-"
    try:
        return when(datetime.fromisoformat(text).timestamp())
    except ValueError:
        return text
