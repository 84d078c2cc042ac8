"""`laila agents`, `task` and `results`: the agents that share a directory or a pool, their tasks and their results."""

from __future__ import annotations

import argparse
import contextlib
import json
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any

from laila.agents import DistributedAgent
from laila.agents.agent import DEFAULT_RESULT_AGE
from laila.agents.directory import AgentDirectory
from laila.artifacts import TrustSet
from laila.cli.application_hints import application_hint, naming_applications, report_hint
from laila.cli.command import command, group, option, trust_options
from laila.cli.identity import optional_secret
from laila.cli.output import print_result, trust_set, when
from laila.cli.storages import (
    NODES_OPTIONS,
    connected_storage,
    locks_of,
    named_store,
    require_store,
    store_option,
)
from laila.errors import BadConfig, DeadlineExceeded, NotFound
from laila.system import units
from laila.system.display.formatting import plain, span, table

_TRUST_HELP = """
Trusted signers are the keys given with --trust and those certified under the secret in --secret-file.
Without either option, the key of this node or user and the secret in LAILA_SECRET_FILE or
/run/secrets/laila_secret are used.
What others have signed is listed as untrusted, and its content is never printed.

exit codes: 0 success; 1 {}; 2 invalid arguments."""
_COMMON = (store_option(), *trust_options(), *NODES_OPTIONS)
_REMOVABLE = {"finished": "tasks", "failed": "tasks", "expired": "agents"}
_AGENT_HEAD = ["AGENT", "STATUS", "SEEN", "NODE", "CAPABILITIES", "SIGNED BY", "REGISTERED"]
_TASK_HEAD = ["TASK", "STATUS", "HOLDER", "PID", "SINCE", "FAILURES", "LAST FAILURE"]
_RESULT_HEAD = ["TASK", "AGENT", "STATUS", "SIGNED BY", "PUBLISHED"]


def _keys(arguments: argparse.Namespace) -> dict[str, Any]:
    secret = optional_secret(arguments)
    # Only the default creates a key for this user.
    return {"trust": trust_set(arguments) or TrustSet.default(secret=secret), "secret": secret}


@contextlib.contextmanager
def _directory(arguments: argparse.Namespace) -> Iterator[tuple[AgentDirectory, Callable[[], None]]]:
    """Yield the agents' directory, and a function to call if it has nothing to show."""
    with connected_storage(arguments, named_store(arguments)) as storage:
        keys = _keys(arguments)
        require_store(storage, keys["secret"])
        with AgentDirectory(storage, **keys) as directory, naming_applications(storage, keys["secret"]):
            yield directory, lambda: report_hint(arguments, application_hint(storage, keys["secret"]))


@contextlib.contextmanager
def _agent(arguments: argparse.Namespace) -> Iterator[DistributedAgent]:
    """Yield an agent that may remove things. It does not register."""
    with connected_storage(arguments, named_store(arguments)) as storage:
        keys = _keys(arguments)
        require_store(storage, keys["secret"])
        with (
            DistributedAgent("laila-agents", storage, locks=locks_of(arguments, storage), **keys) as agent,
            naming_applications(storage, keys["secret"]),
        ):
            yield agent


@command(
    "List the agents of an application, who holds which task, and the tasks that have failed.\n"
    + _TRUST_HELP.format("no such store"),
    "examples:\n  laila agents --store /mnt/shared/coordination\n"
    "  laila agents --store laila://node1:7400/cluster/shop --remove finished --older-than 7d",
    *_COMMON,
    option(
        "--remove WHAT",
        "instead of listing, remove `finished` tasks with their results, `failed` tasks, or `expired` agents; "
        "may be repeated. A removed task can be claimed again",
        action="append",
        choices=list(_REMOVABLE),
    ),
    option(
        "--older-than AGE",
        "with --remove: spare what has ended within this time, such as 90s, 30m, 12h or 7d. The default is 1d for "
        "finished tasks, and otherwise 0. Finished tasks also stay while a running worker may still come to them",
    ),
    option("--locks URL", "with --remove: the agents' lock service, if they have one"),
)
def agents(arguments: argparse.Namespace) -> None:
    if arguments.older_than is not None and not arguments.remove:
        raise BadConfig("--older-than applies to --remove; say what to remove, such as --remove finished")
    with _directory(arguments) as (directory, explain_absence):  # unlike an agent, it creates no store
        if arguments.remove:
            if not _remove(arguments):
                explain_absence()
            return
        listed = directory.agents()
        tasks = directory.tasks()
        if not (listed or tasks):
            explain_absence()
    parts = [_table("agent", listed, _AGENT_HEAD, _agent_row)]
    if unfinished := [task for task in tasks if task["status"] != "finished"]:
        parts.append(_table("task", unfinished, _TASK_HEAD, _task_row))
    if counts := Counter(task["status"] for task in tasks):
        parts.append("tasks: " + ", ".join(f"{count} {status}" for status, count in sorted(counts.items())))
    found = {"store": directory.shared_path, "count": len(listed), "agents": listed, "tasks": tasks}
    print_result(arguments, found, "\n\n".join(parts))


def _remove(arguments: argparse.Namespace) -> bool:
    """Remove what `--remove` names, and return whether there was any."""
    age = None if arguments.older_than is None else _parse_age(arguments.older_than)
    removed = {}
    with _agent(arguments) as agent:
        for status in ("finished", "failed"):
            if status in arguments.remove:
                removed[status] = agent.remove_tasks(status, older_than=age)
        if "expired" in arguments.remove:
            removed["expired"] = agent.remove_expired_agents(older_than=age or 0.0)
        spared = (
            sum(task["status"] == "finished" for task in agent.tasks()) if "finished" in removed else None
        )
    lines = [f"{what} {_REMOVABLE[what]} removed: {len(names)}" for what, names in removed.items()]
    if spared:
        limit = span(DEFAULT_RESULT_AGE if age is None else age)
        lines.append(
            f"finished tasks spared: {spared} (newer than {limit}, see --older-than; or a worker may still need them)"
        )
    found = {"store": agent.shared_path, "removed": removed}
    print_result(arguments, found if spared is None else found | {"spared": spared}, "\n".join(lines))
    return bool(spared) or any(removed.values())


def _parse_age(text: str) -> float:
    try:
        age = units.seconds(text)
    except BadConfig as error:
        raise BadConfig(f"--older-than: {error}") from error
    if age < 0:
        raise BadConfig(f"--older-than {text} is negative; give an age such as 90s, 30m, 12h or 7d")
    return age


_LOCKS = option("--locks URL", "the agents' lock service, if they have one")
_TASK_EXIT_CODES = "\n\nexit codes: 0 success; 1 no such task, or a worker holds it; 2 invalid arguments."


@command(
    "Remove a task with its result, whatever its age. A task that a worker holds stays as it is."
    + _TASK_EXIT_CODES,
    "examples:\n  laila task remove image-3\n  laila task remove --prefix customer-42. --json",
    option("[TASK]", "the task's name"),
    option("--prefix PREFIX", "remove all tasks whose names begin with this; there need not be any"),
    *_COMMON,
    _LOCKS,
    summary="remove a task with its result",
)
def remove(arguments: argparse.Namespace) -> None:
    if (arguments.task is None) == (arguments.prefix is None):
        raise BadConfig("specify either one task or --prefix")
    if arguments.prefix == "":  # as from a variable that is not set
        raise BadConfig("an empty --prefix would remove every task; give a longer one")
    with _agent(arguments) as agent:
        if arguments.prefix is not None:
            removed = agent.remove_tasks(prefix=arguments.prefix)
        elif agent.remove_task(arguments.task):
            removed = [arguments.task]
        else:
            raise _no_task(arguments.task, agent)
    if not removed:
        with _directory(arguments) as (_, explain_absence):
            explain_absence()
    print_result(
        arguments, {"store": agent.shared_path, "removed": removed}, f"tasks removed: {len(removed)}"
    )


@command(
    "Discard the result or the failed attempts of a task, so that it runs again. A running worker that was\n"
    "given its name takes it up. A task that a worker holds stays as it is." + _TASK_EXIT_CODES,
    "examples:\n  laila task rerun image-3 && laila results image-3 --wait 60",
    option("TASK", "the task's name"),
    *_COMMON,
    _LOCKS,
    summary="run a finished or failed task again",
)
def rerun(arguments: argparse.Namespace) -> None:
    with _agent(arguments) as agent:
        if not agent.rerun_task(arguments.task):
            raise _no_task(arguments.task, agent)
    text = f"task {plain(arguments.task)} runs again in a worker that has its name"
    print_result(arguments, {"store": agent.shared_path, "task_id": arguments.task}, text)


def _no_task(task_id: str, agent: DistributedAgent) -> NotFound:
    return NotFound(f"task {task_id!r} has no result and no attempts in {agent.shared_path}")


TASK_GROUP = group(
    "task", "Remove a task, or run it again. `laila agents` lists the tasks.", None, [remove, rerun]
)


def _task_row(record: dict[str, Any]) -> list[str]:
    failures = record["failures"]
    return [
        record["task_id"],
        record["status"],
        record["agent_id"] or "-",
        str(record["pid"] or "-"),
        "-" if record["age"] is None else f"{span(record['age'])} ago",
        str(len(failures)),
        failures[-1] if failures else "-",
    ]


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
    "List the results of an application's tasks, or print the first result of one task.\n"
    + _TRUST_HELP.format("no such store, no trusted result, or a task that was given up"),
    "examples:\n  laila results --store /mnt/shared/coordination\n"
    "  laila results --store postgresql://laila@db/laila task-001 --wait 60",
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
    with _directory(arguments) as (directory, explain_absence):
        try:
            count = _show_results(arguments, directory)
        except DeadlineExceeded:
            explain_absence()
            raise
        if not count:
            explain_absence()


def _show_results(arguments: argparse.Namespace, directory: AgentDirectory) -> int:
    """Print the chosen results, and return their number."""
    if arguments.task is None:
        return _list_results(arguments, directory, directory.results())
    first = directory.wait_result(arguments.task, arguments.wait) if arguments.wait else None
    if arguments.all and (listed := directory.get_results(arguments.task)):
        return _list_results(arguments, directory, listed)
    result = first or directory.get_result(arguments.task)
    if result is None:
        with contextlib.suppress(DeadlineExceeded):
            result = directory.wait_result(arguments.task, 0.0)  # it tells if the task was given up
    if arguments.all:
        return _list_results(arguments, directory, directory.get_results(arguments.task))
    if result is None:
        raise NotFound(
            f"task {arguments.task!r} has no result in {directory.shared_path}; wait for one with --wait SECONDS"
        )
    print_result(arguments, result, json.dumps(result["result"], indent=2, ensure_ascii=False))
    return 1


def _result_row(record: dict[str, Any]) -> list[str]:
    return [
        record["task_id"],
        record["agent_id"] or "-",
        record["status"],
        _node(record),
        _time(record["timestamp"]),
    ]


def _list_results(
    arguments: argparse.Namespace, directory: AgentDirectory, listed: list[dict[str, Any]]
) -> int:
    text = _table("result", listed, _RESULT_HEAD, _result_row)
    print_result(arguments, {"store": directory.shared_path, "count": len(listed), "results": listed}, text)
    return len(listed)


def _table(
    kind: str, listed: list[dict[str, Any]], head: list[str], row: Callable[[dict[str, Any]], list[str]]
) -> str:
    """Format a table of all items, followed by any problems."""
    rows = [list(map(plain, row(record))) for record in listed]
    problems = [
        "\n" + f"{cells[0]}: {plain(record['problem'])}"
        for record, cells in zip(listed, rows, strict=True)
        if record.get("problem")
    ]
    return "\n".join([table(head, rows), *problems]) if listed else f"no {kind}s"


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
