"""Steps that do to the copy what time will do to the real deployment.

Entrypoints, hooks, init containers and one-shot services run again at these events, and may remove what others rely on.
A trial's faults restart one node at a time, in the container that it had. Each event finds data written and locks held.
Afterwards everything must be up as it was at first, and all that was acknowledged must be there.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from laila.errors import CredentialRevoked, LabError, UntrustedSigner
from laila.lab.drivers.life import HostLife, Life
from laila.lab.run.plan import Plan
from laila.lab.run.steps import CheckFailed
from laila.lab.run.trial_steps import make_fault_context
from laila.promises.deployment.places import Place
from laila.promises.deployment.stand_ins import (
    REPLICAS,
    has_real_volume,
    hooks_on,
    replica_storage,
    volume_storage,
)
from laila.promises.nodes import DESTROY_VOLUMES, cluster_pool, has_services, has_usable_store, peer_names
from laila.promises.session import LailaSession
from laila.promises.steps import deployment, services

_EXCEPTION = re.compile(r"\blaila\.errors\.(\w+):|\b(\w*(?:Error|Exception)):")
_WITHOUT_REAL_SECRET = (UntrustedSigner.__name__, CredentialRevoked.__name__)
"""What ends a service that reads an artifact at its start, or whose credential the real registry has revoked."""


def outlasts_new_containers(session: LailaSession) -> str:
    """Replace all containers. In between, start on the files of the real volumes, if there are any."""
    life = session.driver.require(Life)
    on_host = life if isinstance(life, HostLife) else None
    event = "`docker compose down` and `up`" if on_host else "all pods were replaced"
    nodes = session.context.names
    if on_host and (problem := on_host.abandoned_data()):
        session.fail(problem)
    if any(fault["what"] in DESTROY_VOLUMES for fault in session.context.trial.faults):
        session.witness.refill_own_pools()
    real = ", ".join(on_host.real_volumes()) if on_host else ""
    with _witnessed(session, event, nodes):
        is_on_real = bool(real) and _starts_on_real_volumes(session, real)
        up_at = _live_through(session, f"after {event}", life.recreate, nodes)
    services.require_no_crash(session, up_at, f"after {event}")
    session.not_covered += life.not_covered()
    if has_services(session.topology):
        session.not_covered.append("the data that your services keep outside laila")
    if is_on_real:
        session.remarks.append(f"The copy also starts on what {real} hold now")
    return _kept(session)


def _starts_on_real_volumes(session: LailaSession, names: str) -> bool:
    """Return whether that was shown. The real data was written under another secret than the copy has."""
    life = session.driver.require(HostLife)
    session.set_status(f"starting on {names}")
    when = f"on what your volumes hold now ({names})"
    try:
        _live_through(session, when, life.start_on_real_volumes, session.context.names)
        session.witness.use_real_directories(f" {when}")
        _require_still_up(session, when)
    except CheckFailed as error:
        if not needs_real_secret(str(error)):
            raise
        session.not_covered.append(
            f"the start of all services {when}, because one needs the real secret there"
        )
        return False
    return True


def needs_real_secret(problem: str) -> bool:
    """Whether a service has ended for want of the real secret. An error that it has survived excuses nothing."""
    output = problem.partition("its last output: ")[2]
    raised = ["".join(names) for names in _EXCEPTION.findall(output)]
    return bool(raised) and raised[-1] in _WITHOUT_REAL_SECRET


def outlasts_restarts(session: LailaSession) -> str:
    """Restart all that is not a node, and with a shared volume the nodes beside the holder of a lock."""
    life = session.driver.require(Life)
    first, *others = session.names
    applications = [node for node in session.context.names if node not in session.names]
    rounds = [others if has_real_volume(session.topology) else []]
    if rounds[0] and hooks_on(volume_storage(session.topology)[:1]):
        rounds.append([first])
    services_too = "your services" if has_services(session.topology) else ""
    for nodes in rounds:
        event = f"a restart of {' and '.join(filter(None, (', '.join(nodes), services_too)))}"
        with _witnessed(session, event, nodes):
            up_at = _live_through(
                session, f"after {event}", partial(life.restart, nodes), [*nodes, *applications]
            )
        services.require_no_crash(session, up_at, f"after {event}")
    return _kept(session)


def outlasts_a_reboot(session: LailaSession) -> str:
    """Kill everything, and start it in an unlucky order."""
    life = session.driver.require(HostLife)
    nodes = session.context.names
    with _witnessed(session, "a reboot", nodes):
        up_at = _live_through(session, "after a reboot, which ignores `depends_on`", life.reboot, nodes)
    # A service that has waited for another may still give up on that attempt, and be restarted.
    services.require_no_crash(session, up_at, "after a reboot", [(up_at, up_at)])
    session.not_covered += life.not_covered()
    return _kept(session)


def _kept(session: LailaSession) -> str:
    return f"all is up, and {len(list(session.places))} pools or directories kept their values and locks"


def _live_through(session: LailaSession, when: str, event: Callable[[], str], nodes: Sequence[str]) -> float:
    """Apply an event that stops these nodes, and return the time at which everything was up again."""
    faults = make_fault_context(session.context, Plan())
    if nodes:
        session.each(faults.close_clients, nodes)
    if problem := event():
        session.fail(f"{when}, {problem}")
    try:
        if nodes:
            session.each(faults.wait_ready, nodes)
        if peer_names(session.topology):  # a node may be named after its container
            session.survey()
        session.wait_for_links(session.thresholds.heal_within)
        deployment.nodes_are_ready(session)
    except (CheckFailed, LabError) as error:
        session.fail(f"{when}, {error}", getattr(error, "evidence", ()))
    return time.monotonic()


@contextmanager
def _witnessed(session: LailaSession, event: str, nodes: Sequence[str]) -> Iterator[None]:
    with _keeping_replicas(session, event), session.witness.across(event, nodes, partial(_suspects, session)):
        yield
    _require_still_up(session, f"after {event}")


def _require_still_up(session: LailaSession, when: str) -> None:
    if problem := session.driver.require(Life).problem():
        session.fail(f"{when}, {problem}")


@contextmanager
def _keeping_replicas(session: LailaSession, event: str) -> Iterator[None]:
    """Require every replica to keep its files. The others would rebuild a single one, so a read cannot show that."""
    topology = session.topology
    needs_artifact = has_usable_store(topology) and not cluster_pool(topology)
    artifact = {"key": f"{session.key_prefix}kept", "value": session.rng.randrange(1 << 30)}
    if needs_artifact:
        session.must(session.programs.at(session.names[0], "replicas"), "write", **artifact)
    before = session.each(lambda node: session.must(node, "replica_births"))
    yield
    suspects = hooks_on(replica_storage(topology)) or "something in an image"
    cause = f"the storage is not persistent, or {suspects} removes data from it"
    if needs_artifact:
        found = session.must(session.programs.at(session.names[0], "replicas"), "read", key=artifact["key"])
        if found["value"] != artifact["value"]:
            session.fail(f"an acknowledged write is gone after {event}: {cause}", promise=REPLICAS)
    after = session.each(lambda node: session.must(node, "replica_births"))
    if emptied := [node for node in before if before[node] != after[node]]:
        session.fail(
            f"the replica of {', '.join(emptied)} was empty after {event}, and had to be rebuilt: {cause}",
            promise=REPLICAS,
        )


def _suspects(session: LailaSession, place: Place) -> str:
    """Name what runs at a start, and can write to a place."""
    topology = session.topology
    if not place.is_directory:
        return hooks_on(replica_storage(topology)) or "something in an image"
    own = [f"the start of {title}" for title in session.places.mounting(place)]
    return " or ".join(filter(None, (hooks_on(volume_storage(topology)), *own))) or "something in an image"
