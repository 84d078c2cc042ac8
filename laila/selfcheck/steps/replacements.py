"""Steps that start nodes afresh: in new pods, or by restarting the containers of a compose project.

Init containers and entrypoints run at such a start, and may remove what other nodes rely on. A trial's faults restart
one container at a time, and seldom while a lock is held for long.
"""

from __future__ import annotations

from collections.abc import Sequence

from laila.lab.faults import fault_class
from laila.lab.faults.schedule import FaultSpec
from laila.lab.faults.turns import run_turn
from laila.lab.run.plan import Plan
from laila.lab.run.steps import SkipStep
from laila.lab.run.trial_steps import make_fault_context
from laila.lab.topology import KubernetesSpec
from laila.selfcheck.nodes import has_usable_store
from laila.selfcheck.session import LailaSession
from laila.selfcheck.stand_ins import replica_storage, volume_storage
from laila.system.concurrency import wait_until

_RETRY_INTERVAL = 0.5


def lock_outlasts_a_start(session: LailaSession) -> str:
    """Hold a lock on one node, replace another node, and try the lock on all but the first."""
    holder, *others = session.names
    key = f"{session.key_prefix}kept"
    program = session.programs.at(holder, "locks")
    session.must(program, "acquire", key=key, wait=session.thresholds.op_timeout / 2)
    try:
        how = _replace(session, others[-1:])
        for node in others:
            rival = session.programs.at(node, "locks")
            outcome = session.op(rival, "acquire", key=key)
            if outcome.ok:
                session.op(rival, "release", key=key)
                inits = [
                    name for storage in volume_storage(session.topology) for name in storage.init_containers
                ]
                session.fail(
                    f"{node} got a lock that {holder} still held, after {how}: {_culprit(inits)} removes lock files "
                    "from the shared volume; they are never stale, so leave them"
                )
            if outcome.error != "RequestRefused":
                session.fail(f"{node} cannot try a lock after {how}: {outcome}")
    finally:
        session.op(program, "release", key=key)
    return f"{holder} kept its lock while {how}"


def write_outlasts_all_nodes(session: LailaSession) -> str:
    """Write a value, replace all nodes at once, and read it on each."""
    kind = "replicas" if has_usable_store(session.topology) else "cluster"
    key = f"{session.key_prefix}kept"
    value = session.rng.randrange(1 << 30)
    session.must(session.programs.at(session.names[0], kind), "write", key=key, value=value)
    how = _replace(session, session.names)
    for node in session.names:
        if (got := _read(session, node, kind, key)) != value:
            inits = [
                name for storage in replica_storage(session.topology) for name in storage.init_containers
            ]
            session.fail(
                f"an acknowledged write is gone after {how}: {node} reads {got}; the storage is not persistent, or "
                f"{_culprit(inits)} removes data from it"
            )
    return f"every node reads it after {how}"


def _read(session: LailaSession, node: str, kind: str, key: str) -> object:
    """Read a value once the nodes have elected a leader."""
    outcome = wait_until(
        lambda: session.op(session.programs.at(node, kind), "read", key=key),
        session.thresholds.heal_within,
        interval=_RETRY_INTERVAL,
        done=lambda outcome: outcome.ok,
    )
    if not outcome.ok:
        session.fail(f"{node} cannot read after all nodes have started again: {outcome}")
    return "nothing" if outcome.result["value"] is None else outcome.result["value"]


def _replace(session: LailaSession, nodes: Sequence[str]) -> str:
    """Start these nodes afresh, wait for their links, and say what has happened."""
    has_pods = isinstance(session.topology.source, KubernetesSpec)
    spec = FaultSpec("delete-pod" if has_pods else "kill", groups=(tuple(nodes),))
    if reason := fault_class(spec).unsupported_reason(session.driver, spec):
        raise SkipStep(reason)
    with run_turn(make_fault_context(session.context, Plan()), [spec]):
        pass
    session.wait_settled()
    return f"{', '.join(nodes)} {'got a new pod' if has_pods else 'started again'}"


def _culprit(init_containers: Sequence[str]) -> str:
    if init_containers:
        return f"the init container {' or '.join(dict.fromkeys(init_containers))}"
    return "an entrypoint or a hook"
