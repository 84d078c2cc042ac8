"""The steps on stateless nodes: what they report about their server, and what they leave behind in it."""

from __future__ import annotations

import http.client
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.faults import fault_journal
from laila.lab.faults.process_faults import Kill, Pause
from laila.lab.faults.schedule import FaultSpec
from laila.lab.run.load import aimed_faults
from laila.lab.run.steps import Step, StepContext
from laila.promises.nodes import CLUSTER, PORTS
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import in_parallel, wait_until

SERVER = "server"
STANDBY = "standby"
TIMEOUT = 3.0
"""The timeout of the nodes' pools in seconds, as set in machine.sh."""
_WRITER = "node1"
_OTHER = "node2"
_WRITERS = 8
_ROUNDS = 3
_WAITING = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'laila' AND wait_event = %s"


def nodes_are_ready(context: StepContext) -> str:
    """Wait until every node is ready and has written an entry."""

    def wait(node: str) -> None:
        def works() -> bool:
            return _page(context, node, "/readyz")[0] == 200 and _write(context, node, node, "ready").ok

        if not wait_until(works, context.thresholds.ready_within, interval=0.2):
            context.fail(f"{node} is not ready, or cannot write: {_page(context, node, '/readyz')[1]}")

    return f"{len(context.each(wait, context.topology.clients_on))} nodes are ready"


def silence_is_reported(context: StepContext) -> str:
    """Freeze the server, and read a node's status pages."""
    with _fault(context, Pause, SERVER):
        findings = _unreported_outage(context)
    nodes_are_ready(context)
    context.fail_on(findings, f"{_WRITER} does not report that its server is silent")
    return "readiness, status and metrics name the server"


def vanished_node_blocks_nothing(context: StepContext) -> str:
    """Freeze a node whose transaction is about to lock an entry, and write that entry through another node."""
    entries = [{"nickname": node, "value": {"kind": "small"}} for node in (_WRITER, _OTHER)]
    with ThreadPoolExecutor(1) as thread, _admin(context, SERVER) as holder, _admin(context, SERVER) as admin:

        def is_waiting() -> bool:
            return bool(admin.execute(_WAITING, ["transactionid"]).fetchone()[0])

        holder.execute("BEGIN; SELECT FROM laila_records FOR UPDATE")
        thread.submit(_op, context, _WRITER, "memorize", entries=entries, pool=CLUSTER)
        wait_until(is_waiting, context.thresholds.heal_within, what=f"the write of {_WRITER} to begin")
        with _fault(context, Pause, _WRITER):
            if not is_waiting():
                raise LabError(f"the write of {_WRITER} ended before it was frozen; use a less busy machine")
            holder.execute("COMMIT")
            began = time.monotonic()
            is_free = wait_until(
                lambda: _op(context, _OTHER, "memorize", entries=entries, pool=CLUSTER).ok, 4 * TIMEOUT
            )
            seconds = time.monotonic() - began
    nodes_are_ready(context)
    if not is_free:
        context.fail(f"{_WRITER} vanished in a write, and still blocked its entry after {seconds:.0f} s")
    return f"its entry was written again after {seconds:.1f} s"


def lost_standby_does_no_harm(context: StepContext) -> str:
    """Keep writing while no commit can be confirmed, and count the processes that this leaves in the server."""
    keys = [f"unconfirmed-{number}" for number in range(_WRITERS * _ROUNDS)]
    with _admin(context, SERVER) as admin, _fault(context, Kill, STANDBY):
        outcomes = in_parallel(lambda key: _write(context, _WRITER, key, "new"), keys, max_threads=_WRITERS)
        findings = [f"the write of {key} was acknowledged" for key in keys if outcomes[key].ok]
        probes = len(context.topology.clients_on)
        waiting = wait_until(
            lambda: admin.execute(_WAITING, ["SyncRep"]).fetchone()[0],
            3 * TIMEOUT,
            done=lambda count: count <= probes,
        )
        if waiting > probes:
            findings.append(f"{len(keys)} writes gave up, and {waiting} server processes still wait")
        findings += _unreported_outage(context)
    nodes_are_ready(context)
    context.fail_on(findings, "the nodes mishandle the loss of the synchronous standby")
    return f"{len(keys)} writes failed and ended on the server; {_WRITER} was not ready"


def promotion_loses_nothing(context: StepContext) -> str:
    """Promote a standby that has missed the last commits. A second promotion restores the roles."""
    findings = [*_fail_over(context, SERVER, STANDBY), *_fail_over(context, STANDBY, SERVER)]
    context.fail_on(findings, "a promotion lost what a node had acknowledged or shown")
    return "2 promotions kept every value that was acknowledged or read"


def _fail_over(context: StepContext, primary: str, standby: str) -> list[str]:
    """Swap the roles of the servers, and return the values that this has lost."""
    changes = {f"replaced-on-{primary}": "new", f"removed-on-{primary}": None}
    promised: dict[str, str | None] = dict.fromkeys([*changes, f"kept-on-{primary}"], "old")
    for key in promised:
        if not (outcome := _write(context, _WRITER, key, "old")).ok:
            context.fail(f"a write without any fault failed: {outcome}")

    def change(key: str) -> None:
        attempts = [_write(context, node, key, changes[key]) for node in (_WRITER, _OTHER)]
        if any(attempt.ok for attempt in attempts):
            promised[key] = changes[key]
        elif (read := _op(context, _OTHER, "read", key=key)).ok:
            promised[key] = read.result["value"]

    with _admin(context, primary) as admin, _fault(context, Kill, standby), ThreadPoolExecutor() as threads:
        pending = [threads.submit(change, key) for key in changes]
        while not all(future.done() for future in pending):  # as an administrator frees a stuck server
            admin.execute("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            time.sleep(0.1)
        for future in pending:
            future.result()
        context.driver.kill(primary)
    with _admin(context, standby) as admin:
        admin.execute("SELECT pg_promote()")
    context.history.event("note", f"{standby} was promoted in place of {primary}", node=standby)
    context.driver.files.write(primary, "demoted", b"")
    context.driver.start(primary)
    nodes_are_ready(context)
    return [
        f"{key} was {value!r}, and is now {repr(read.result['value']) if read.ok else read}"
        for key, value in promised.items()
        if (read := _op(context, _WRITER, "read", key=key)).result != {"value": value}
    ]


def _unreported_outage(context: StepContext) -> list[str]:
    """Return what is still wrong with a node's status pages some time after its writes have begun to fail."""
    address = context.driver.peer_address(SERVER, seen_from=_WRITER)
    expected = {
        "/readyz": (503, address),
        "/status.json": (200, address),
        "/metrics": (200, f'laila_pool_usable{{kind="{context.topology.name}",pool="{CLUSTER}"}} 0'),
    }

    unanswered: dict[str, str] = {}  # readiness may lag, but the other pages must work from the start

    def finding(path: str) -> str:
        status, body = _page(context, _WRITER, path)
        expected_status, text = expected[path]
        if status == expected_status:
            return "" if text in body else f"{path} does not contain {text}"
        problem = f"{path} answers {status}: {body[:100].strip()}"
        if expected_status == 200:
            unanswered[path] = problem
        return problem

    findings = wait_until(
        lambda: list(filter(None, in_parallel(finding, expected).values())),
        context.thresholds.heal_within,
        interval=0.5,
        done=lambda findings: unanswered or not findings,
    )
    return list(unanswered.values()) or findings


def _page(context: StepContext, node: str, path: str) -> tuple[int, str]:
    """Return the status and the text of a node's page. Without an answer, the status is 0."""
    host, port = split_address(context.driver.reach(node, PORTS["status"]))
    try:
        with closing(http.client.HTTPConnection(host, port, timeout=context.thresholds.op_timeout)) as page:
            page.request("GET", path)
            response = page.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)


def _write(context: StepContext, node: str, key: str, value: str | None) -> OperationResult:
    return _op(context, node, "write", key=key, value=value)


def _op(context: StepContext, node: str, op: str, **fields: Any) -> OperationResult:
    """Run one operation through a node, and add it to the history."""
    program = context.session.programs.at(node, "")
    outcome = program.client.call(op, timeout=context.thresholds.op_timeout, **fields)
    context.history.op(op, outcome, client=program.name, at=node, phase=context.step)
    return outcome


@contextmanager
def _fault(context: StepContext, fault: type[Kill | Pause], node: str) -> Iterator[None]:
    with fault_journal.injected(fault(aimed_faults(context), FaultSpec(fault.kind, groups=((node,),)))):
        context.history.event("note", f"{fault.kind}@{node}", node=node)
        yield


@contextmanager
def _admin(context: StepContext, server: str) -> Iterator[Any]:
    """Yield a connection to a PostgreSQL server, which may still be starting. Raises LabError."""
    import psycopg

    login = context.driver.files.read(_WRITER, "url").decode().partition("@")[0]
    url = f"{login}@{context.driver.address(server)}/postgres?connect_timeout=10"
    within = context.thresholds.ready_within
    wait_until(lambda: psycopg.pq.PGconn.ping(url.encode()) == psycopg.pq.Ping.OK, within)
    try:
        with closing(psycopg.connect(url, autocommit=True, options="-c synchronous_commit=local")) as admin:
            yield admin
    except psycopg.Error as error:
        raise LabError(f"the lab cannot administer {server}: {error}") from error


READY = Step(
    "usable",
    "every node is ready",
    nodes_are_ready,
    vital=True,
    explanation="A node is ready once it can write to its server. It gives its own reason.",
)
SILENCE = Step(
    "silent",
    "nodes report a silent server",
    silence_is_reported,
    explanation="Status and metrics must answer without the server, and name it. Otherwise alerts blame the nodes.",
)
POSTGRES_STEPS = (
    Step(
        "vanish",
        "a vanished node blocks no entry",
        vanished_node_blocks_nothing,
        explanation="A machine may fail without closing its connections. The server must end its transactions.",
    ),
    Step(
        "standby",
        "lose the synchronous standby",
        lost_standby_does_no_harm,
        explanation="Without the standby, no write may be acknowledged and no node may be ready. A write that gives "
        "up must end on the server too, or the server runs out of connections.",
    ),
    Step(
        "promotion",
        "a promotion loses nothing",
        promotion_loses_nothing,
        explanation="PostgreSQL shows a commit whose wait for the standby was cancelled, but a promotion loses it. "
        "No write, retry or read may report it as stored.",
    ),
)
