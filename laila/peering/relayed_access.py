"""Applies a node's access rules to the calls that it relays to data which it shares with their target.

Suppose that only the node `gate` can be reached from outside, and has the rule `deny * cluster`. The nodes behind it
have no rules, and serve the same replicated pool. `laila ls --node gate --at inner --pool cluster` must then be refused
by `gate`. A pool that each node has for itself is other data at the target, so only the target's rules apply to it.
"""

from __future__ import annotations

from collections.abc import Sequence

from laila.codec import Buffer
from laila.entries.table_operations import TABLE_SERVICE, TableRequest
from laila.entries.versioned_operations import SERVICE, VersionedRequest
from laila.errors import UnknownPool
from laila.net.callers import Caller
from laila.net.wire.messages import INVOKE, PEERS, POOLS, WRITES, Call, arguments_of
from laila.peering.access_rules import AccessRules
from laila.peering.services import Services
from laila.pools.ids import is_random_id
from laila.pools.pool_registry import PoolRegistry


def check_shared_data(
    access: AccessRules,
    memory: PoolRegistry,
    services: Services,
    caller: Caller,
    call: Call,
    buffers: Sequence[Buffer],
) -> None:
    """Raise AccessDenied if this node would refuse the call itself, and InvalidRequest if it cannot read it."""
    op, name, _, arguments = call
    if op is INVOKE and name in services.guards:
        services.guards[name](caller, arguments_of(INVOKE, arguments, buffers), buffers)
        return
    if op is INVOKE and name == SERVICE:
        versioned, name = VersionedRequest.from_wire(arguments, buffers)
        reads = True  # the outcome of a condition tells about the entry
        writes = versioned.writes or versioned.is_for_update
    elif op is INVOKE and name == TABLE_SERVICE:
        on_table = TableRequest.from_wire(arguments, buffers)
        name = on_table.pool
        reads = True
        writes = on_table.writes or on_table.do == "locks"
    elif op in (INVOKE, POOLS, PEERS):
        return
    else:
        writes = op in WRITES
        reads = not writes
    for nickname in _shared_pools_behind(memory, name):
        if reads:
            access.check(caller, nickname, write=False)
        if writes:
            access.check(caller, nickname, write=True)


def _shared_pools_behind(memory: PoolRegistry, name: str | None) -> list[str]:
    """Return the nicknames of this node's pools whose data the target may have under this name."""
    try:
        nickname, pool = memory.find(name)
        candidates = {nickname: pool}
    except UnknownPool:
        # Each node has ids of its own for its pools, so an id may stand for any of them.
        candidates = dict(memory.pools) if is_random_id((name or "").partition("/")[0]) else {}
    return [nickname for nickname, pool in candidates.items() if not pool.is_per_node]
