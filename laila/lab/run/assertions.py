"""Collect the assertions that services make with the Antithesis SDK, and judge them at the end of each run.

A process reports only the first success and the first failure of an assertion, so every run is judged on all that the
lab has collected since it started. Most SDKs truncate their file when a process starts. The files are therefore read
before the lab starts a node, and polled for the processes that something else starts. Polling also dates the lines.

In a history, assertions are not operations, because no client waited for them.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

from laila.errors import LabError
from laila.lab.drivers.base import Driver, unsupported_reason
from laila.lab.drivers.capabilities import MAX_SDK_OUTPUT, SdkOutput
from laila.lab.history import assertions
from laila.lab.history.assertions import WORKLOAD, Assertion, AssertionRecord, UnreadableOutput
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.trial_steps import verdict_of

LOCAL_INTERVAL = 0.05
"""Seconds between two polls of local files. Docker waits twice as long before it restarts a container."""
REMOTE_INTERVAL = 0.25
"""Seconds between two polls through an engine or over SSH."""
UNUSED_INTERVAL = 3.0
"""Seconds between two remote polls, as long as no service has written anything."""
_BYTES_PER_SECOND = 20 << 20
"""The limit on the rate of reading. Each poll reads the whole files, so large ones are polled less often."""
_EXPLANATION = (
    "The services make these assertions themselves, with the Antithesis SDK. Since the lab started, no `always` or "
    "`unreachable` may have failed, and every `sometimes` and `reachable` must have held at least once."
)


@dataclass(slots=True)
class _OutputFile:
    """The lines read so far from one service's file. Times are on the monotonic clock."""

    service: str
    read_at: float
    """When the latest successful read began."""
    parsed: bytes | None = None
    """The complete lines of the latest successful read; None if there was none."""
    first: dict[tuple[str, str, bool | None], Assertion] = field(default_factory=dict)
    """The first declaration, success and failure of each assertion."""
    damage: str = ""
    """Describes the first invalid line."""
    error: str = ""
    """Why the latest read failed."""

    def update(self, data: bytes | LabError, began: float) -> None:
        """Take the result of a read that began at this time."""
        if isinstance(data, LabError):
            if self.first or self.parsed != b"":  # otherwise the service does not seem to use the SDK
                self.error = str(data)
            return
        self.error = ""
        if len(data) > MAX_SDK_OUTPUT:
            self.damage = f"its output exceeds {MAX_SDK_OUTPUT >> 20} MiB; send fewer events"
        # An offset would not do: the file may have been truncated, and have grown again.
        *lines, unfinished = data.removeprefix(self.parsed or b"").split(b"\n")
        for line in lines:
            if (problem := self._add(line)) and not self.damage:
                self.damage = (
                    f"cannot read the line {line[:60].decode('utf-8', 'replace')!r} of its output: {problem}; "
                    "if several of its processes use the SDK, they may overwrite each other's lines"
                )
        self._add(unfinished)  # the process may have been killed just before the newline
        self.parsed = data.removesuffix(unfinished)
        self.read_at = began

    def _add(self, line: bytes) -> str:
        """Add the assertions of a line. Returns what is wrong with the line, if anything."""
        try:
            for fields in assertions.parse(line):
                assertion = Assertion(self.service, fields, self.read_at, time.monotonic())
                self.first.setdefault((assertion.check, assertion.message, assertion.held), assertion)
        except ValueError as error:
            return str(error)
        return ""

    def records(self, origin: float) -> Iterator[AssertionRecord]:
        """Yield the records for a history that began at this time."""
        for assertion in self.first.values():
            yield replace(
                assertion, start=round(assertion.start - origin, 6), end=round(assertion.end - origin, 6)
            )
        if problem := self.damage or self.error:
            yield UnreadableOutput(self.service, problem)


class AssertionCollector:
    """Collects the assertions of one lab's services, from `start` until `close`."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._output: SdkOutput | None = None
        self._files: dict[str, _OutputFile] = {}
        self._created = time.monotonic()
        self._size = 0
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._poller: threading.Thread | None = None

    def start(self) -> None:
        """Begin to collect, if the driver supports it. The driver must be prepared."""
        if unsupported_reason(self._driver, SdkOutput):
            return
        self._output = self._driver.require(SdkOutput)
        self._collect()
        self._driver.start_hooks.append(self._before_start)
        poller = threading.Thread(target=self._poll, args=[self._output], name="assertions", daemon=True)
        poller.start()
        self._poller = poller

    def close(self) -> None:
        self._closing.set()
        if self._poller is not None:
            self._poller.join()

    def steps(self, context: StepContext) -> list[Step]:
        """Return the step that judges all assertions so far, or no step if the services have made none."""
        self._collect()
        with self._lock:
            records = [
                record for file in self._files.values() for record in file.records(context.history.began)
            ]
        if not records:
            return []
        title = "assertions inside the services"
        return [Step(f"judge-{WORKLOAD}", title, partial(_judge, records), explanation=_EXPLANATION)]

    @contextmanager
    def _before_start(self) -> Iterator[None]:
        self._collect()
        yield

    def _poll(self, output: SdkOutput) -> None:
        while not self._closing.wait(self._interval(output) + self._size / _BYTES_PER_SECOND):
            self._collect()

    def _interval(self, output: SdkOutput) -> float:
        if output.local:
            return LOCAL_INTERVAL
        return REMOTE_INTERVAL if self._size else UNUSED_INTERVAL

    def _collect(self) -> None:
        if self._output is None or self._closing.is_set():
            return
        with self._lock:
            began = time.monotonic()
            output = self._output.read()
            for service, data in output.items():
                self._files.setdefault(service, _OutputFile(service, self._created)).update(data, began)
            self._size = sum(len(data) for data in output.values() if isinstance(data, bytes))


def _judge(records: Sequence[AssertionRecord], context: StepContext) -> str:
    history = context.history
    judgements = assertions.judge(records)
    for record in records:
        history.assertion(record)
    for why in filter(None, (judgement.why for judgement in judgements)):
        history.event("bad", why.text, node=why.offender.node, at=history.began + why.offender.end)
    context.trial.judgements = [*context.trial.judgements, *judgements]
    return verdict_of(WORKLOAD, "", context)
