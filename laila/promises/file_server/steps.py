"""The steps on a file server. Each fault is aimed at a holder that has passed its last check and is about to write."""

from __future__ import annotations

import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from laila.errors import LabError
from laila.lab.checkers import sets
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Judgement
from laila.lab.run.client import ClientResult, answer, fail, unknown
from laila.lab.run.load import Load, under_load
from laila.lab.workloads import protocol
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload
from laila.locks.volumecheck import check
from laila.locks.volumecheck.nodes import AgentNode
from laila.promises.clients.lists import ARTIFACT, ENTRY
from laila.promises.file_server.session import LEASE, SERVER_KINDS, FileServerSession
from laila.system.files.volume_verdict import BAD, SAFE, UNKNOWN
from laila.system.runtime.concurrency import in_parallel

FORMS = (ARTIFACT, ENTRY)
_LATE = [(op, form) for op in ("add", "remove") for form in FORMS]
_PAUSE = 0.2
"""Seconds between two additions of a client, so that the others get the lock too."""


def volume_is_safe(session: FileServerSession) -> str:
    """Run `laila volume check` on the clients."""
    with contextlib.ExitStack() as stack:
        nodes = [
            stack.enter_context(AgentNode(session.on(client, ["laila", "volume", "probe"]), name=client))
            for client in session.clients
        ]
        verdict = check.run(
            session.mount, nodes, progress=lambda line: session.context.set_status(line.strip())
        )
    session.findings["volume"] = {"name": "shared", "kind": session.kind, **verdict.to_dict()}
    if verdict.answer == UNKNOWN:
        raise LabError(f"no verdict on the volume: {verdict.reason}")
    if verdict.answer != SAFE:
        session.context.fail(str(verdict), [line.text for line in verdict.evidence if line.outcome == BAD])
    return str(verdict)


def reads_are_current(session: FileServerSession) -> str:
    """Let each client in turn create, extend or remove a list that all others have just read."""
    reads = 0
    for form in FORMS:
        target = {"form": form, "key": f"current-{form}"}
        expected = list[str]()
        writers = itertools.cycle(session.clients)
        for op in (None, "add", "add", "remove", "add"):
            if op is not None:
                writer = next(writers)
                session.must(writer, op, value=writer, **target)
                expected = [*expected, writer] if op == "add" else []
            for reader in session.clients:
                reads += 1
                if (values := session.must(reader, "list", **target)["values"]) != expected:
                    session.context.fail(f"{reader} read {values} from an {form} that holds {expected}")
    return f"{reads} reads, each right after another client's change"


def late_writes_are_refused(session: FileServerSession) -> str:
    """Cut a client off as it adds and removes, let another one take its locks and write, and heal the partition."""
    late, successor = session.clients[:2]
    targets = {(op, form): {"form": form, "key": f"late-{op}-{form}"} for op, form in _LATE}
    for target in targets.values():
        session.must(late, "add", value="first", **target)
    session.must(late, "pause", count=len(targets))
    texts = ["one", "two", "three"]

    def overtake(change: tuple[str, str]) -> None:
        for text in texts:
            _add_eventually(session, successor, targets[change], text)

    with ThreadPoolExecutor(len(targets)) as pool:
        pending = {
            change: pool.submit(session.op, late, change[0], value="late", **target)
            for change, target in targets.items()
        }
        with _cut_off_while_writing(session, late) as proofs:
            if not SERVER_KINDS[session.kind].has_lease:
                session.restart_server()
            in_parallel(overtake, targets)
            proofs.append(
                f"{successor} took its {len(targets)} locks, and wrote {len(texts)} times under each"
            )
    outcomes = {change: future.result() for change, future in pending.items()}
    findings = [
        f"{reader} reads {values} after the late {op} of an {form} ({outcomes[op, form]})"
        for (op, form), target in targets.items()
        for reader in session.clients[:2]
        if (values := session.must(reader, "list", **target)["values"]) != ["first", *texts]
    ]
    session.context.fail_on(
        findings, f"a late write of {late} erased writes that were acknowledged to {successor}"
    )
    succeeded = [f"{op} of an {form}" for (op, form), outcome in outcomes.items() if outcome.ok]
    session.context.fail_on(succeeded, f"{late} was told that a write succeeded which has had no effect")
    session.must(late, "add", value="again", **targets[_LATE[0]])
    errors = Counter(outcome.error for outcome in outcomes.values())
    return f"{len(outcomes)} late writes changed nothing ({', '.join(f'{n} {error}' for error, n in errors.items())})"


def _add_eventually(session: FileServerSession, client: str, target: dict[str, str], text: str) -> None:
    """Add a text. A pool gives up on its lock after half a minute, which may come before the server frees it."""
    deadline = time.monotonic() + session.thresholds.heal_within
    while not (outcome := session.op(client, "add", value=text, **target)).ok:
        if outcome.reason != "EBUSY" or time.monotonic() > deadline:
            session.context.fail(f"{client} could not take over from a client that is cut off: {outcome}")


@contextlib.contextmanager
def _cut_off_while_writing(session: FileServerSession, client: str) -> Iterator[list[str]]:
    """Cut a client off once its operations are paused, and let them send their changes into the partition.

    The block appends what proves the fault.
    """
    session.must(client, "await_paused")
    with session.partition(client) as record:
        began = time.monotonic()
        proofs = list[str]()
        session.must(client, "resume")
        yield proofs
        record.proof = "; ".join(
            [f"{client} was cut off for {time.monotonic() - began:.0f} s as it wrote", *proofs]
        )


@dataclass
class _SharedLists(Workload):
    """A workload on shared lists. The key of an operation is the form of its list."""

    name = "lists"
    summary = "every client adds texts to two lists that all of them share"
    ops = ("add", "list")

    session: FileServerSession

    def client_ids(self, nodes: Sequence[str], placement: Sequence[str], count: int | None) -> list[ClientId]:
        return super().client_ids(nodes, self.session.clients, len(FORMS))

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        for number in itertools.count():
            yield Invocation("add", FORMS[client_id.number], f"{client_id.name}-{number}", pause=_PAUSE)

    def finish(self, client_id: ClientId) -> Script:
        yield Invocation("list", FORMS[client_id.number])

    def invoke(self, client_id: ClientId, invocation: Invocation) -> ClientResult:
        fields = protocol.request(invocation) | {"form": invocation.key, "key": f"all-{invocation.key}"}
        outcome = self.session.op(client_id.node, invocation.op, **fields)
        if outcome.ok:
            return answer(invocation, outcome)
        return fail(str(outcome)) if outcome.error in ("LockLost", "LockTimeout") else unknown(str(outcome))

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return sets.judge_all(ops)


def faults_lose_nothing(session: FileServerSession) -> str:
    """Kill holders, cut one off for longer than its lease, and restart the server, while all clients write."""

    def disturb(load: Load) -> None:
        try:
            _inject_faults(session, load)
        finally:
            session.context.each(lambda client: session.op(client, "resume"), session.clients)

    workload = _SharedLists(session)
    ops = under_load(session.context, workload, workload.invoke, disturb)
    total = _additions(ops)
    session.findings["acknowledged"] = total
    return f"{total} additions acknowledged and kept, {sum(not op.ok for op in ops)} failed"


def _additions(ops: Sequence[Op]) -> int:
    return sum(op.op == "add" and op.ok for op in ops)


def _inject_faults(session: FileServerSession, load: Load) -> None:
    for client in session.clients:
        session.must(client, "pause", count=1)
        session.must(client, "await_paused")
        session.kill_program(client, "it held a lock, and was about to rename its file")
        load.wait_served(f"after the holder on {client} was killed")
    session.must(client := session.clients[-1], "pause", count=len(FORMS))
    with _cut_off_while_writing(session, client) as proofs:
        before = _additions(load.ops)
        time.sleep(2.5 * LEASE)
        proofs.append(f"the others wrote {_additions(load.ops) - before} times meanwhile")
    load.wait_served("after the partition")
    session.must(client := session.clients[0], "pause", count=len(FORMS))
    session.must(client, "await_paused")
    session.restart_server()
    session.must(client, "resume")
    load.wait_served("after the server has restarted")


def unmount(session: FileServerSession) -> str:
    """Stop the clients while the server runs. Otherwise the kernel keeps waiting for it."""
    session.programs.close()
    running = [client for client in session.clients if session.context.is_running(client)]
    in_parallel(session.driver.kill, running)
    return f"{len(running)} clients stopped"
