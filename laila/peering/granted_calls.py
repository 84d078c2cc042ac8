"""Applies the grants of a named credential to a call, before a node serves or relays it.

Suppose that `reporting` may read `shop` and write `reports`, in the pool `cluster`:

    remember in cluster/shop            allowed: a call on entries names its application after the pool
    memorize in cluster/shop            refused
    get tasks@shop/7, tasks@hr/7        refused: each key of a table names its application, and all must be granted
    acquire locks@reports/daily         allowed, and marked as this credential's, so that a revocation can end it
    anything to replica/store           left to the replica, which alone can see all of it (replication/grants.py)

Whatever is not listed here is refused, so a new operation or service is closed to these credentials until it is added.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from laila.codec import Buffer
from laila.entries import versioned_operations as versioned
from laila.entries.table_operations import TABLE_SERVICE, TableRequest
from laila.net import write_log
from laila.net.callers import REPLICA_SERVICE
from laila.net.wire.messages import (
    EXISTS,
    FORGET,
    INVOKE,
    KEYS,
    MEMORIZE,
    POOLS,
    REMEMBER,
    Call,
    ServiceAnswer,
)
from laila.pools.pool_registry import PoolRegistry
from laila.trust.grants import COMMON_SPACES, NamedCredential

LEVEL = 2
"""The first compatibility level whose nodes know named credentials."""
LISTS_APPLICATIONS = ("application_names", "entry_owners")
"""The operations on a table whose answers must pass `visible_applications`."""
_ENTRY_READS = (*versioned.WAITS, versioned.LIST)
_ABOUT_THE_POOL = ("offer", "info", "stored_info", "time", *LISTS_APPLICATIONS)
_ROW_READS = ("get", "summaries", "summary", "status_bytes", "names", "names_from", "sized", "wait")


def check(named: NamedCredential, call: Call, buffers: Sequence[Buffer], memory: PoolRegistry) -> None:
    """Raise AccessDenied unless the grants allow a call, and InvalidRequest if it cannot be read."""
    op, name, route, arguments = call
    is_logged = write_log.is_enabled() and (route is None or route[0] == "from")
    if op is INVOKE and name == versioned.SERVICE and type(arguments) is dict:
        _check_versioned(named, arguments, buffers, is_logged=is_logged)
    elif op is INVOKE and name == TABLE_SERVICE:
        _check_table(named, TableRequest.from_wire(arguments, buffers), is_logged=is_logged)
    elif op is INVOKE:
        replica = memory.pool(named.pool).replica
        if not replica or name != REPLICA_SERVICE + replica:
            raise named.refusal(f"call the service {name!r}")
    elif op is REMEMBER or op is EXISTS or op is KEYS:
        _require_entries(named, name, write=False)
    elif op is MEMORIZE or op is FORGET:
        application = _require_entries(named, name, write=True)
        if is_logged and type(arguments) is list and arguments and type(arguments[0]) is list:
            write_log.record(named, application, "put" if op is MEMORIZE else "delete", arguments[0])
    elif op is not POOLS:
        raise named.refusal("list the peers of a node")


def check_upload(named: NamedCredential, pool: str | None, *, is_row: bool) -> None:
    """Raise AccessDenied unless a large write may use a pool's disk. Its keys are checked once it has arrived."""
    if is_row:
        _require_pool(named, pool)
    else:
        _require_entries(named, pool, write=True)


def with_marked_locks(named: NamedCredential, request: TableRequest) -> TableRequest:
    """Return the calls on locks with ids that begin with the credential's. Clients ignore the ids in answers."""
    from laila.coordination.lock_queue import marked  # a node without locks does not load it

    calls = []
    for call in request.calls:
        match call:
            case [action, key, bytes(id), *rest] if id:
                calls.append([action, key, marked(id, named.id), *rest])
            case [action, *_] if action != "inspect":
                raise named.refusal("make a request for a lock that has no id")
            case _:
                calls.append(call)
    return request._replace(calls=calls)


def visible_applications(named: NamedCredential, answer: ServiceAnswer) -> ServiceAnswer:
    """Reduce a list of applications to those that are granted."""
    return ServiceAnswer(
        {"result": [name for name in answer.fields["result"] if name in named.applications]}, ()
    )


def _require_pool(named: NamedCredential, pool: object) -> None:
    if pool != named.pool:
        raise named.refusal(f"use the pool {pool!r:.80}" if pool else "use the default pool")


def _require_entries(named: NamedCredential, name: object, *, write: bool) -> str:
    """Check the `POOL/APPLICATION` of a call on entries, and return the application."""
    pool, _, application = name.partition("/") if type(name) is str else ("", "", "")
    _require_pool(named, pool)
    named.require(application, write=write)
    return application


def _check_versioned(
    named: NamedCredential, fields: dict[Any, Any], buffers: Sequence[Buffer], *, is_logged: bool
) -> None:
    do = fields.get("do")
    # A read that may wait begins an update, and holds up other writers.
    only_reads = do in _ENTRY_READS or (do == versioned.READ and not fields.get("seconds"))
    application = _require_entries(named, fields.get("pool"), write=not only_reads)
    if is_logged and not only_reads:
        request, _ = versioned.VersionedRequest.from_wire(fields, buffers)
        if request.do == versioned.WRITE:
            write_log.record(named, application, "put", [key for key, _ in request.items])
        elif request.do == versioned.FORGET:
            write_log.record(named, application, "delete", request.references)
        elif request.do == versioned.FORGET_PREFIX:
            write_log.record(named, application, "delete_prefix", [request.key])


def _check_table(named: NamedCredential, request: TableRequest, *, is_logged: bool) -> None:
    _require_pool(named, request.pool)
    if request.do in _ROW_READS:
        for key in request.keys:
            if key.partition("/")[0] not in COMMON_SPACES:
                _require_row(named, key, write=False)
    elif request.writes:
        application, key = _require_row(named, request.keys[0], write=True)
        if is_logged:
            write_log.record(named, application, request.do, [key])
    elif request.do == "survey":
        named.require(request.keys[0], write=False)
    elif request.do == "locks":
        for call in request.calls:
            match call:
                case [action, str(key), *_]:
                    _require_row(named, key, write=action != "inspect")
                case _:
                    raise named.refusal("make a call that names no lock")
    elif request.do not in _ABOUT_THE_POOL:
        raise named.refusal(f"use the operation {request.do!r} on a whole pool")


def _require_row(named: NamedCredential, key: str, *, write: bool) -> tuple[str, str]:
    """Check a key or a space of the table. Return its application, and the key as that knows it."""
    full_space, slash, name = key.partition("/")
    space, _, application = full_space.partition("@")
    named.require(application, write=write)
    return application, space + slash + name
