"""The steps on a file server. Each fault is aimed at a holder that has passed its last check and is about to write."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from laila.errors import LabError
from laila.lab.drivers.client_connection import Outcome
from laila.locks.volumecheck import check
from laila.locks.volumecheck.nodes import AgentNode
from laila.selfcheck.clients.lists import ARTIFACT, ENTRY
from laila.selfcheck.file_server.session import LEASE, SERVER_KINDS, FileServerSession
from laila.system.concurrency import in_parallel, wait_until
from laila.system.files.volume_verdict import BAD, SAFE, UNKNOWN

FORMS = (ARTIFACT, ENTRY)
_LATE = [(op, form) for op in ("add", "remove") for form in FORMS]
_PROGRESS = 2
"""Additions to each list that each client must complete between two faults."""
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
        target, expected = {"form": form, "key": f"current-{form}"}, list[str]()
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
        began, proofs = time.monotonic(), list[str]()
        session.must(client, "resume")
        yield proofs
        record.proof = "; ".join(
            [f"{client} was cut off for {time.monotonic() - began:.0f} s as it wrote", *proofs]
        )


class _Load:
    """Every client adds texts to two lists that all of them share."""

    def __init__(self, session: FileServerSession) -> None:
        self._session = session
        self.stopped = threading.Event()
        self.writers = [(client, form) for client in session.clients for form in FORMS]
        self.outcomes: dict[tuple[str, str], dict[str, Outcome]] = {writer: {} for writer in self.writers}
        self.workers: list[Future[None]] = []

    def work(self, writer: tuple[str, str]) -> None:
        client, form = writer
        for number in itertools.count():
            if self.stopped.wait(_PAUSE):
                return
            text = f"{client}-{number}"
            self.outcomes[writer][text] = self._session.op(
                client, "add", form=form, key=f"all-{form}", value=text
            )

    def acknowledged(self, writer: tuple[str, str]) -> int:
        return sum(outcome.ok for outcome in self.outcomes[writer].copy().values())

    def await_progress(self, moment: str) -> None:
        wanted = {writer: self.acknowledged(writer) + _PROGRESS for writer in self.writers}

        def behind() -> list[str]:
            for worker in self.workers:
                if worker.done():
                    worker.result()  # a program that does not start is the lab's error, not the volume's
            return [
                f"{client} on the {form}: {next(reversed(self.outcomes[client, form].values()), 'no answer')}"
                for (client, form), count in wanted.items()
                if self.acknowledged((client, form)) < count
            ]

        self._session.context.set_status(f"waiting for every client to write {moment}")
        stuck = wait_until(
            behind, self._session.thresholds.heal_within, interval=0.2, done=lambda left: not left
        )
        self._session.context.fail_on(stuck, f"some clients cannot write {moment}")


def faults_lose_nothing(session: FileServerSession) -> str:
    """Kill holders, cut one off for longer than its lease, and restart the server, while all clients write."""
    load = _Load(session)
    with ThreadPoolExecutor(len(load.writers)) as pool:
        load.workers = [pool.submit(load.work, writer) for writer in load.writers]
        try:
            _inject_faults(session, load)
        finally:
            load.stopped.set()
            session.context.each(lambda client: session.op(client, "resume"), session.clients)
    for worker in load.workers:
        worker.result()
    findings, total = [], 0
    for form, reader in itertools.product(FORMS, session.clients):
        stored = Counter(session.must(reader, "list", form=form, key=f"all-{form}")["values"])
        for text, outcome in (
            item for client in session.clients for item in load.outcomes[client, form].items()
        ):
            allowed = (1,) if outcome.ok else (0,) if outcome.error in ("LockLost", "LockTimeout") else (0, 1)
            if stored[text] not in allowed:
                findings.append(f"{reader} finds {text} {stored[text]} times in the {form} ({outcome})")
    session.context.fail_on(findings, "the lists do not hold what the clients were told")
    total = session.findings["acknowledged"] = sum(map(load.acknowledged, load.writers))
    failed = sum(map(len, load.outcomes.values())) - total
    return f"{total} additions acknowledged and kept, {failed} failed"


def _inject_faults(session: FileServerSession, load: _Load) -> None:
    load.await_progress("before the first fault")
    for client in session.clients:
        session.must(client, "pause", count=1)
        session.must(client, "await_paused")
        session.kill_program(client, "it held a lock, and was about to rename its file")
        load.await_progress(f"after the holder on {client} was killed")
    session.must(client := session.clients[-1], "pause", count=len(FORMS))
    with _cut_off_while_writing(session, client) as proofs:
        before = sum(map(load.acknowledged, load.writers))
        time.sleep(2.5 * LEASE)
        proofs.append(
            f"the others wrote {sum(map(load.acknowledged, load.writers)) - before} times meanwhile"
        )
    load.await_progress("after the partition")
    session.must(client := session.clients[0], "pause", count=len(FORMS))
    session.must(client, "await_paused")
    session.restart_server()
    session.must(client, "resume")
    load.await_progress("after the server has restarted")


def unmount(session: FileServerSession) -> str:
    """Stop the clients while the server runs. Otherwise the kernel keeps waiting for it."""
    session.programs.close()
    running = [client for client in session.clients if session.context.is_running(client)]
    in_parallel(session.driver.kill, running)
    return f"{len(running)} clients stopped"
