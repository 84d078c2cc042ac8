"""Steps that start nodes afresh: in new pods, or in new containers of a compose project.

Init containers, hooks and entrypoints run at such a start, and may remove what other nodes rely on. A trial's faults
restart one container at a time, and seldom while a lock is held for long.
"""

from __future__ import annotations

from collections.abc import Sequence

from laila.lab.drivers.deployment import Deployment
from laila.lab.faults import fault_class
from laila.lab.faults.schedule import FaultSpec
from laila.lab.faults.turn_runner import run_turn
from laila.lab.run.plan import Plan
from laila.lab.run.steps import SkipStep
from laila.lab.run.trial_steps import make_fault_context
from laila.lab.topology import KubernetesSpec
from laila.promises.nodes import has_usable_store
from laila.promises.session import LailaSession
from laila.promises.stand_ins import hooks_on, replica_storage, volume_storage
from laila.system.runtime.concurrency import wait_until

_RETRY_INTERVAL = 0.5
_GRACE = 3.0
"""Seconds that a node gets to stop. One that the others cannot do without would wait much longer."""
_UNKNOWN_HOOK = "something in the image"


def lock_outlasts_a_start(session: LailaSession) -> str:
    """Hold a lock on one node, replace another node, and try the lock on all but the first."""
    holder, *others = session.names
    culprit = hooks_on(volume_storage(session.topology)) or _UNKNOWN_HOOK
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
                session.fail(
                    f"{node} got a lock that {holder} still held, after {how}: {culprit} removes lock files "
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
    culprit = hooks_on(replica_storage(session.topology)) or _UNKNOWN_HOOK
    value = session.rng.randrange(1 << 30)
    session.must(session.programs.at(session.names[0], kind), "write", key=key, value=value)
    how = _replace(session, session.names)
    for node in session.names:
        if (got := _read(session, node, kind, key)) != value:
            session.fail(
                f"an acknowledged write is gone after {how}: {node} reads {got}; the storage is not persistent, or "
                f"{culprit} removes data from it"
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
    faults = make_fault_context(session.context, Plan())
    if isinstance(session.topology.source, KubernetesSpec):
        # With their own grace period, the pods would stop one by one, and each new one would be rebuilt by the others.
        spec = FaultSpec("delete-pod", {"grace": f"{_GRACE:.0f}"}, groups=(tuple(nodes),))
        if reason := fault_class(spec).unsupported_reason(session.driver, spec):
            raise SkipStep(reason)
        with run_turn(faults, [spec]):
            how = "got a new pod"
    else:  # as `docker compose down` and `up` would
        for node in nodes:
            faults.close_clients(node)
        session.each(lambda node: session.driver.stop(node, _GRACE), nodes)
        session.driver.require(Deployment).initialize(nodes)
        for node in nodes:
            session.driver.start(node)
        session.each(faults.wait_ready, nodes)
        how = "started in a new container"
    session.wait_settled()
    return f"{', '.join(nodes)} {how}"
