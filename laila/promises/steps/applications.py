"""Steps on a deployment's applications: they come up, lack the secret, and can reach the nodes.

To see the last, a client goes their way: from a pod or container of its own, with the write credential. The lab's other
clients run inside the nodes' containers, and dial loopback with the secret. They would work even if no application
could get in.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.drivers.deployment import Deployment, Entrance
from laila.lab.run.client import ProgramClient
from laila.pools.pool_registry import ALPHA
from laila.promises.clients.places import PLACE_OPERATIONS
from laila.promises.deployment.stand_ins import LOCKING
from laila.promises.nodes import inventories, pools_of, surroundings, writable_shared_pools
from laila.promises.session import LailaSession

_REFUSALS = ("AuthenticationFailed", "AccessDenied", "UnknownPool")


def deployment_starts(session: LailaSession) -> str:
    """The real files can start, and all the services or workloads of their copy are up."""
    known = surroundings(session.topology)
    if problem := known.files.start_problem or session.driver.require(Deployment).start_failure():
        session.fail(problem)
    session.services_up_at = time.monotonic()
    titles = dict.fromkeys(one.title for one in known.applications if one.is_running)
    return f"the nodes are up, and so is {', '.join(titles)}" if titles else "the nodes are up"


def secret_is_private(session: LailaSession) -> str:
    """No application can read the file in which a node has the cluster's secret."""
    deployment = session.driver.require(Deployment)
    applications = surroundings(session.topology).applications
    # An earlier step has compared the secrets of all nodes.
    node, inventory = next(iter(inventories(session.topology).items()))
    for application in applications:
        if way := deployment.access(application, node, inventory.secret_file):
            session.fail(f"{application.title} can read the cluster's secret: it {way}")
    return f"it does not reach {', '.join(dict.fromkeys(application.title for application in applications))}"


def application_connects(session: LailaSession) -> str:
    """Connect at every address that applications are given or offered, and write to a pool of the node that answers."""
    topology = session.topology
    known = surroundings(topology)
    for problem in (known.files.application_problem, *(entrance.problem for entrance in known.entrances)):
        if problem:
            session.fail(problem)
    # A Service leads only to ready pods, and an application's service may wait for healthy nodes.
    session.each(lambda node: session.driver.wait_ready(node, session.thresholds.ready_within))
    nodes = {inventory.name: node for node, inventory in inventories(topology).items()}
    shared = writable_shared_pools(topology)
    own = [
        pool
        for pool in pools_of(topology, session.names[0])
        if pool not in shared and all(pool in pools_of(topology, node) for node in session.names)
    ]
    pool = [*own, *shared, ALPHA][0]
    ways = []
    for entrance in _entrances(session):
        for address, title in entrance.addresses.items():
            program, answered = _connect(session, entrance, address, pool)
            if (node := nodes.get(answered)) is None:
                session.fail(f"{title} leads to {answered}, which is not one of the nodes {', '.join(nodes)}")
            if own:
                _write_and_read(session, program, pool, [node])
        ways.append(f"{entrance.origin} reaches {', '.join(entrance.addresses.values())}")
    return f"{'; '.join(ways)}, with the write credential"


def writes_are_visible(session: LailaSession) -> str:
    """Write to each shared pool as an application, or else through the first node, and read at every node."""
    pools = writable_shared_pools(session.topology)
    for pool in pools:
        for writer in _writers(session, pool):
            _write_and_read(session, writer, pool, session.names)
    return f"{len(session.names)} nodes serve each write to the pool {', '.join(pools)}"


def places_are_shared(session: LailaSession) -> str:
    """Use every pool and directory in each of the ways that the nodes and the applications have."""
    for node, program in session.clients.items():
        if not set(PLACE_OPERATIONS) <= set(program.client.must("hello")["ops"]):
            raise LabError(f"the laila on {node} is too old for this step")
    places = session.places
    if places.problems:
        session.fail(places.problems[0], places.problems[1:], promise=LOCKING)
    session.witness.use()
    if places.doubts:
        raise LabError(places.doubts[0])
    session.not_covered += places.not_covered
    shared = [
        f"{place.title} ({', '.join(user.title for user in place.users)})"
        for place in places
        if place.users[1:]
    ]
    return "; ".join(reversed(shared)) or "no two of them have a place in common"


def _entrances(session: LailaSession) -> list[Entrance]:
    return [entrance for entrance in surroundings(session.topology).entrances if not entrance.not_checked]


def _writers(session: LailaSession, pool: str) -> Iterator[ProgramClient]:
    if not (entrances := _entrances(session)):
        yield session.clients[session.names[0]]
    for entrance in entrances:
        for address in entrance.addresses:
            yield _connect(session, entrance, address, pool)[0]


def _connect(session: LailaSession, entrance: Entrance, address: str, pool: str) -> tuple[ProgramClient, str]:
    """Return the application's program, connected to this address, and the name of the node that has answered."""
    program = session.application(entrance)
    credential = _credential(session)

    def attempt() -> OperationResult:
        return session.op(program, "connect", address=address, pool=pool, credential=credential)

    # A policy may take a moment to admit a new pod, and a Service to list one that has just become ready.
    outcome = session.wait_for_start(
        attempt, session.thresholds.heal_within, done=lambda outcome: outcome.ok or outcome.error in _REFUSALS
    )
    if not outcome.ok:
        session.fail(f"{entrance.origin} cannot connect to {entrance.addresses[address]}: {outcome}")
    return program, outcome.result["node"]


def _credential(session: LailaSession) -> str:
    """Return the write credential that the deployment keeps for applications, or else derive it on a node."""
    first = session.names[0]
    workload = session.topology.node(first).workload.partition("/")[2]
    if kept := session.driver.require(Deployment).secret(f"{workload}-write-credential", "secret").strip():
        return kept
    return str(session.clients[first].client.must("credential")["credential"])


def _write_and_read(session: LailaSession, writer: ProgramClient, pool: str, readers: Sequence[str]) -> None:
    seed = session.rng.randrange(1 << 40)
    entry = {"nickname": f"{session.key_prefix}application-{seed}", "value": {"kind": "small", "seed": seed}}
    target: dict[str, Any] = (
        {} if writer in session.applications.values() else {"pool": pool}
    )  # a connection has only one
    stored = session.must(writer, "memorize", entries=[entry], **target)
    try:
        for node in readers:
            got = session.op(node, "remember", ids=stored["ids"], pool=pool)
            if not got.ok or got.result["prints"] != stored["prints"]:
                why = "it has another value" if got.ok else str(got)
                if not (own := inventories(session.topology)[node].pools.get(pool)) or not own.is_shared:
                    why = "each node has its own; make it a replicated pool, or put it in a server"
                session.fail(
                    f"{node} does not serve what an application has written to the pool {pool}: {why}"
                )
    finally:
        session.op(writer, "forget", ids=stored["ids"], **target)
