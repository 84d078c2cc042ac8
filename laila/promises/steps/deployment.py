"""Steps on what an operator can get wrong in a deployment: its mounts, its storage, and the members of its store.

They run before every trial on a deployment. A trial would fail too, but its history cannot name the cause.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.deployment import REAL_STORAGE_OPTION
from laila.lab.topology import ComposeSpec
from laila.pools.backend import PoolIdentity
from laila.promises.commands import run_directory
from laila.promises.deployment.stand_ins import storage_at
from laila.promises.inventory import PoolInventory, ReplicaInventory
from laila.promises.nodes import MIN_REPLICAS, inventories, shared_pools, store_of, writable_shared_pools
from laila.promises.session import PATIENT, LailaSession
from laila.promises.steps import replicas
from laila.system.grouping import grouped
from laila.system.runtime.concurrency import wait_until

_POLL_INTERVAL = 0.5
_OVERHEAD = 12 << 20
"""Bytes that a container needs beside its node: 9 MiB for `laila health` or a hook, and 3 for the kernel (measured)."""


def volumes_are_shared(session: LailaSession) -> str:
    """Each node creates a file on each of its volumes, and every other node must find it."""
    volumes = {node: inventory.volumes for node, inventory in inventories(session.topology).items()}
    if len(set(map(len, volumes.values()))) > 1:
        offered = {node: ", ".join(paths) or "none" for node, paths in volumes.items()}
        raise LabError(
            f"the nodes do not offer the same volumes ({_grouped(offered)}); give all of them the same `volumes`, or "
            "list only those that share one in the [[nodes]] of a topology file"
        )
    session.uses_volumes = True
    for paths in zip(*volumes.values(), strict=True):
        _require_shared(session, dict(zip(volumes, paths, strict=True)))
    paths = volumes[session.names[0]]
    names = [storage_at(session.topology, session.names[0], path).stand_in_for for path in paths]
    where = [f"{path} (a stand-in)" if name else path for path, name in zip(paths, names, strict=True)]
    return f"{len(volumes)} nodes write to {', '.join(where)}, and see each other's files"


def _require_shared(session: LailaSession, paths: Mapping[str, str]) -> None:
    def call(op: str, node: str, **fields: Any) -> dict[str, Any]:
        return session.must(node, op, path=run_directory(session.driver, paths[node]), **fields)

    storage = {node: storage_at(session.topology, node, path) for node, path in paths.items()}
    _fail_on(
        session, [f"{real.stand_in_for} is UNSAFE: {real.unsafe}" for real in storage.values() if real.unsafe]
    )
    if len({real.stand_in_for for real in storage.values()} - {""}) > 1:
        return  # the real volumes may lead to the same files
    problems = {node: call("mark", node, name=node)["problem"] for node in paths}
    _fail_on(session, [f"on {node}, {problem}" for node, problem in problems.items() if problem])
    largest_group = max((call("find_marks", node, names=list(paths))["names"] for node in paths), key=len)
    _fail_on(
        session,
        [
            f"{node} has a volume of its own at {path}: other nodes see neither its files nor its locks; mount the "
            "same volume on every node"
            for node, path in paths.items()
            if node not in largest_group or len(largest_group) == 1
        ],
    )
    # A lock file belongs to the node that creates it, and nodes of other users may be unable to open it.
    for creator in paths:
        for node in (creator, *(other for other in paths if other != creator)):
            directory = f"{run_directory(session.driver, paths[node])}/locks-of-{creator}"
            if problem := session.must(node, "take_turn", path=directory)["problem"]:
                session.fail(f"{node} cannot take a lock that {creator} has used: {problem}")


def replicas_form_one_store(session: LailaSession) -> str:
    """All nodes keep persistent replicas of the same stores."""
    nodes = inventories(session.topology)
    served = {node: ", ".join(sorted(inventory.replicas)) for node, inventory in nodes.items()}
    if without := [node for node, stores in served.items() if not stores]:
        raise LabError(
            f"there is no replica on {', '.join(without)}; give all nodes the same `replicas`, or list only those "
            "that have one in the [[nodes]] of a topology file"
        )
    _require_equal(session, served, "the replicas belong to different stores", "give them the same name")
    _fail_on(
        session,
        [
            f"the replica of {node} is on {storage}, so acknowledged writes are lost with the "
            f"containers; mount a persistent volume at {replica.path} or above it"
            for node, inventory in nodes.items()
            for replica in inventory.replicas.values()
            if (storage := _ephemeral_storage(session, node, replica))
        ],
    )
    _require_same_pools(session)
    added = _add_later_members(session)
    nodes_are_ready(session)
    joined = f"; the lab added {', '.join(added)} to the initial members" if added else ""
    return f"{len(nodes)} nodes keep `{served[session.names[0]]}` on persistent storage{joined}"


def servers_are_the_same(session: LailaSession) -> str:
    """Each pool that is in a server is the same one on all nodes, by what its server says about itself."""
    _require_same_pools(session)
    if not any(inventory.replicas for inventory in inventories(session.topology).values()):
        nodes_are_ready(session)  # otherwise the step on the store waits for that
    pools = [name for name, pool in shared_pools(session.topology).items() if pool.hosts]
    for name in pools:
        _require_same_server(session, name)
    return f"{len(session.names)} nodes use the same pool {', '.join(pools)}"


def _require_same_server(session: LailaSession, pool: str) -> None:
    identities = session.each(lambda node: PoolIdentity(**session.must(node, "identify", pool=pool)))
    nodes = inventories(session.topology)
    hosts = {node: ",".join(inventory.pools[pool].hosts) for node, inventory in nodes.items()}
    problem = f"the pool {pool} is not the same on all nodes"
    remedy = "give all of them the same address"
    _require_equal(session, {node: one.place for node, one in identities.items()}, problem, remedy)
    if all(one.server for one in identities.values()):
        numbers = list(dict.fromkeys(one.server for one in identities.values()))
        servers = {node: f"server {numbers.index(one.server) + 1}" for node, one in identities.items()}
        if len(numbers) > 1:
            session.fail(
                f"{problem} ({_grouped({n: f'{servers[n]} at {hosts[n]}' for n in nodes})}); {remedy}"
            )
    elif len(set(hosts.values())) > 1 and pool not in writable_shared_pools(session.topology):
        raise LabError(
            f"only a write can show whether the pool {pool} is the same at these hosts ({_grouped(hosts)}); {remedy}, "
            f"or allow that with {REAL_STORAGE_OPTION}"
        )


def limits_were_kept(session: LailaSession) -> str:
    """Compare what each node has needed by itself with the limits that the lab has raised for its clients."""
    limited = {node: limits for node, limits in session.limits.items() if limits.memory or limits.pids}
    if not limited:
        return "the lab has raised none"
    used = session.each(lambda node: session.must(node, "footprint"), list(limited))
    memory = {node: footprint["memory"] + _OVERHEAD for node, footprint in used.items()}
    for node, limits in limited.items():
        if 0 < limits.memory < memory[node]:
            session.fail(
                f"{node} needs {memory[node] >> 20} MiB of memory, without the lab's clients; raise its memory limit "
                f"of {limits.memory >> 20} MiB"
            )
        if 0 < limits.pids < used[node]["pids"]:
            session.fail(f"{node} has {used[node]['pids']} threads; raise its limit of {limits.pids} `pids`")
    return f"a node needs at most {max(memory.values()) >> 20} MiB, without the lab's clients"


def _ephemeral_storage(session: LailaSession, node: str, replica: ReplicaInventory) -> str:
    """Name the storage of a replica if it is not persistent, as far as the node or the driver can tell."""
    if not session.topology.source.defines_nodes:  # a test's own containers need not outlive it
        return ""
    return storage_at(session.topology, node, replica.path).ephemeral or replica.ephemeral_storage


def _add_later_members(session: LailaSession) -> list[str]:
    """Repeat the command with which an operator has scaled a compose project, and return the nodes that it added.

    Such a file still lists the members with which the store began. Pods join by themselves.
    """
    topology = session.topology
    store = store_of(topology)
    pools = inventories(topology)[session.names[0]].pools.values()
    initial = max((len(pool.initial_members) for pool in pools if pool.replica == store), default=0)
    is_own_project = isinstance(topology.source, ComposeSpec) and not topology.source.borrowed
    if not is_own_project or not MIN_REPLICAS <= initial < len(session.names):
        return []
    members = wait_until(
        lambda: [node for node in session.names if session.must(node, "status")["status"]["ready"]],
        session.thresholds.ready_within,
        interval=_POLL_INTERVAL,
        done=lambda ready: len(ready) >= initial,
    )
    later = [node for node in session.names if node not in members] if len(members) >= initial else []
    if later:
        program = session.programs.at(members[0], "members", variant=PATIENT)
        for node in later:
            session.must(program, "add_member", timeout=replicas.op_timeout(session), node=node)
        session.programs.dismiss(program)
    return later


def _require_same_pools(session: LailaSession) -> None:
    nodes = inventories(session.topology)
    for name in shared_pools(session.topology):
        pools = {
            node: inventory.pools.get(name, PoolInventory("no such pool"))
            for node, inventory in nodes.items()
        }
        kinds = {node: f"{pool.kind}:{pool.replica}".rstrip(":") for node, pool in pools.items()}
        _require_equal(session, kinds, f"the pool {name} is not in one store", "define it alike on all nodes")
        # With different lists, the order of the starts decides whether there will be one store.
        if not session.topology.source.borrowed:
            members = {
                node: ",".join(pool.initial_members) for node, pool in pools.items() if pool.initial_members
            }
            problem = "a node can create a store of its own, because the initial members differ"
            _require_equal(session, members, problem, f"list the same ones in the pool {name} of all nodes")


def _not_ready(session: LailaSession) -> list[str]:
    """Return why nodes are not ready yet. Fails the step once there are two stores, which no wait can mend."""
    statuses = session.each(lambda node: session.must(node, "status")["status"])
    store_ids: dict[str, dict[str, str]] = defaultdict(dict)
    for node, status in statuses.items():
        for replica in status["replicas"]:
            if replica["id"]:
                store_ids[replica["store"]][node] = replica["id"]
    for ids in store_ids.values():
        _require_equal(
            session, ids, "the replicas belong to different stores", "empty those of the unwanted one"
        )
    return [
        f"{node} is not ready: {reason}" for node, status in statuses.items() for reason in status["reasons"]
    ]


def nodes_are_ready(session: LailaSession) -> str:
    """Every node reports that it is ready, which includes its pools and their servers."""
    within = session.thresholds.ready_within
    _fail_on(session, session.wait_for_start(partial(_not_ready, session), within, done=operator.not_))
    return f"{len(session.names)} nodes can use all their pools"


def _require_equal(session: LailaSession, values: Mapping[str, str], problem: str, remedy: str) -> None:
    if len(set(values.values())) > 1:
        session.fail(f"{problem} ({_grouped(values)}); {remedy}")


def _grouped(values: Mapping[str, str]) -> str:
    """List the nodes by their values: `node1, node2: store; node3: other`."""
    nodes = grouped((value, node) for node, value in values.items())
    return "; ".join(f"{', '.join(names)}: {value}" for value, names in nodes.items())


def _fail_on(session: LailaSession, findings: list[str]) -> None:
    """Fail with the first finding as the message, so that the verdict itself names a cause."""
    if findings:
        session.fail(findings[0], findings[1:])
