"""`laila applications`, `largest` and `locks`: what is stored in a pool, and who holds its locks."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from typing import Any

from laila.agents.on_pool import LIVENESS_SPACES, TASKS
from laila.cli.application_hints import hint_of, report_empty, report_hint
from laila.cli.command import command, option
from laila.cli.identity import command_connection, optional_secret
from laila.cli.output import print_result, show
from laila.cli.storages import NODES_OPTIONS, connected_storage, named_store, store_option
from laila.connection.opening import directory_of, is_store_address, open_table
from laila.coordination.application_table import table_of
from laila.coordination.credential_registry import CREDENTIALS
from laila.coordination.held_locks import HeldLock, held_locks
from laila.coordination.lock_queue import NAMED_LOCKS, LockRequest
from laila.coordination.survey import ENTRIES, MAX_LARGEST, StoredItem
from laila.coordination.table import Table
from laila.errors import AccessDenied, BadConfig
from laila.locks.addresses import is_advisory
from laila.locks.lock_server import ServerSettings
from laila.pools.schemes import server_kind
from laila.stores.rows import ARTIFACTS, CERTIFICATES, RESTORES
from laila.system.display.formatting import plain, size, span, table

_COMMON = (
    store_option("the address of a pool, as for `laila.connect`, or KIND:PLACE as in LAILA_POOLS"),
    option("--secret-file FILE", "file that contains a credential for the nodes (or LAILA_SECRET_FILE)"),
    *NODES_OPTIONS,
)
_KINDS = {ENTRIES: "entries", ARTIFACTS: "artifacts", TASKS: "tasks", NAMED_LOCKS: "locks"}
"""The spaces whose rows are counted. Those of the others only add to the bytes of one of these."""
_ITEMS = {ENTRIES: "entry", ARTIFACTS: "artifact", TASKS: "task", NAMED_LOCKS: "lock"}
_BOOKKEEPING = ("table", CERTIFICATES, CREDENTIALS, RESTORES)
"""The spaces that describe the pool itself."""
_BOOKKEEPING_ROWS = 100
"""How many further items `largest` asks for, because it leaves out those of these spaces."""
_MAX_LIMIT = MAX_LARGEST - _BOOKKEEPING_ROWS
_LOCK_PREFIX = ServerSettings().prefix
"""Begins the stored name of a lock, unless its address has the option `prefix`."""


@contextlib.contextmanager
def _open(arguments: argparse.Namespace) -> Iterator[Table]:
    address = named_store(arguments)
    opening = command_connection if is_store_address(address) else connected_storage
    with opening(arguments, address) as storage:
        if directory_of(storage) is not None:
            raise BadConfig(
                f"{address} is neither an embedded store nor the address of a pool, which this command takes"
            )
        with open_table(storage, optional_secret(arguments), create=False) as opened:
            yield opened


def _main_space(space: str) -> str:
    """Return the space to whose bytes another one adds. All further ones are the store's, as for earlier versions."""
    if space in _KINDS:
        return space
    return TASKS if space in LIVENESS_SPACES else ARTIFACTS


@command(
    "List the applications of a pool that you may see, with the number and the stored bytes of their entries,\n"
    "artifacts, tasks and held locks. The bytes include earlier versions. `-` is what belongs to no application.",
    "examples:\n  laila applications --store laila://laila:7400/cluster\n"
    "  laila applications --store postgresql://app@db/app --json",
    *_COMMON,
)
def applications(arguments: argparse.Namespace) -> None:
    with _open(arguments) as opened:
        names = opened.application_names()
        listed = [_usage(opened, name) for name in names]
        with contextlib.suppress(AccessDenied):  # a credential may be for some applications only
            if (rest := _usage(opened, ""))["bytes"]:
                listed.append(rest)
        pool = opened.address_of("")
        if opened.application and opened.application not in names:
            opened.survey(opened.application)  # raises if the cause is that the credential has no grant
            report_hint(arguments, hint_of(opened, names))
    head = ["APPLICATION", *(title for kind in _KINDS.values() for title in (kind.upper(), "SIZE")), "TOTAL"]
    text = (
        table(head, list(map(_usage_row, listed)))
        if listed
        else f"nothing that you may see is stored in {pool}"
    )
    print_result(arguments, {"store": pool, "applications": listed}, text)


def _usage(opened: Table, application: str) -> dict[str, Any]:
    amounts = {space: {"count": 0, "bytes": 0} for space in _KINDS}
    for space, amount in opened.survey(application).spaces.items():
        if space in _KINDS:
            amounts[space]["count"] = amount.number
        if space not in _BOOKKEEPING:
            amounts[_main_space(space)]["bytes"] += amount.size
    if amounts[NAMED_LOCKS]["count"]:  # a lock keeps its row for a while after its release
        amounts[NAMED_LOCKS]["count"] = sum(1 for _ in held_locks(table_of(opened.whole, application)))
    total = sum(amount["bytes"] for amount in amounts.values())
    return {
        "name": application or None,
        **{_KINDS[space]: amounts[space] for space in _KINDS},
        "bytes": total,
    }


def _usage_row(usage: dict[str, Any]) -> list[str]:
    cells = [usage["name"] or "-"]
    for kind in _KINDS.values():
        cells += [f"{usage[kind]['count']:,}", size(usage[kind]["bytes"])]
    return [*cells, size(usage["bytes"])]


@command(
    "List the largest things that an application has stored. Each earlier version is listed by itself.",
    "examples:\n  laila largest --store laila://laila:7400/cluster/shop\n  laila largest --limit 100 --json",
    option("--limit N", f"list this many, up to {_MAX_LIMIT} (default: 20)", default=20),
    *_COMMON,
)
def largest(arguments: argparse.Namespace) -> None:
    if not 1 <= arguments.limit <= _MAX_LIMIT:
        raise BadConfig(f"--limit {arguments.limit} is out of range; it must be from 1 to {_MAX_LIMIT}")
    with _open(arguments) as opened:
        survey = opened.survey(opened.application, arguments.limit + _BOOKKEEPING_ROWS)
        items = [_item(item) for item in survey.largest if item.space not in _BOOKKEEPING][: arguments.limit]
        if not items:
            report_empty(arguments, opened, f"nothing is stored in {opened.location}")
    if arguments.json:
        show({"store": opened.location, "items": items})
    elif items:
        rows = [[size(item["bytes"]), plain(item["kind"]), plain(item["name"])] for item in items]
        print(table(["SIZE", "KIND", "NAME"], rows))


def _item(item: StoredItem) -> dict[str, Any]:
    kind = _ITEMS[_main_space(item.space)]
    if item.space not in _ITEMS:
        kind += f" ({item.space})"
    name = item.name.removeprefix(_LOCK_PREFIX) if item.space == NAMED_LOCKS else item.name
    return {"kind": kind, "name": name, "bytes": item.size}


@command(
    "List the held locks of an application: who holds each, since when, and how many wait for it.\n"
    "With --json, the waiters are named too.",
    "examples:\n  laila locks --store laila://laila:7400/cluster/shop\n  laila locks --json",
    *_COMMON,
)
def locks(arguments: argparse.Namespace) -> None:
    address = named_store(arguments)
    if server_kind(address) == "postgres" and is_advisory(address):
        raise BadConfig("PostgreSQL's advisory locks have no names to list; see its view pg_locks")
    with _open(arguments) as opened:
        listed = list(map(_lock, held_locks(opened)))
        if not listed:
            report_empty(arguments, opened, f"no locks are held in {opened.location}")
    if arguments.json:
        show({"store": opened.location, "count": len(listed), "locks": listed})
    elif listed:
        rows = [_holder_row(lock, holder) for lock in listed for holder in lock["holders"]]
        print(table(["LOCK", "MODE", "HOST", "PID", "AGE", "WAITERS", "PURPOSE"], rows))


def _lock(lock: HeldLock) -> dict[str, Any]:
    def described(request: LockRequest) -> dict[str, Any]:
        age = round(max(0.0, lock.seen_at - request.since), 3)
        return {**request.requester._asdict(), "shared": request.shared, "token": request.token, "age": age}

    return {
        "name": lock.name.removeprefix(_LOCK_PREFIX),
        "holders": list(map(described, lock.holders)),
        "waiters": list(map(described, lock.waiters)),
    }


def _host_of(holder: dict[str, Any]) -> str:
    """Return the holder's host, with its LAILA_NAME if it has one: containers may share a host name."""
    host: str = holder["host"]
    if holder["node"] in ("", host):
        return host
    return f"{host} ({holder['node']})"


def _holder_row(lock: dict[str, Any], holder: dict[str, Any]) -> list[str]:
    return [
        plain(lock["name"]),
        "shared" if holder["shared"] else "exclusive",
        plain(_host_of(holder)),
        str(holder["pid"]),
        span(holder["age"]),
        str(len(lock["waiters"])),
        plain(holder["purpose"]) or "-",
    ]
