"""A controller of its own, which the fault conformance suite interrupts and kills: it does faults and holds them.

`python -m MODULE RUN SPEC+SPEC SEED` prints a line with the proofs when all have bitten, and heals them when its
input ends, on Ctrl-C and on any error. `… SEED NAME NODE PID` says who holds a lock; it is asked for that twice, and
the second time it prints a line and waits for its end.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping

import pytest

from laila.cli.status import get
from laila.errors import LailaError
from laila.lab import faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState, require_state, unsupported_reason
from laila.lab.drivers.capabilities import Pods
from laila.lab.faults import fault_journal
from laila.lab.faults.base import Fault, FaultContext
from laila.lab.faults.schedule import FaultSpec
from laila.lab.run import persistent_labs
from laila.system.host_port import ListenAddress
from laila.system.runtime.concurrency import wait_until
from tests.support.tiny_labs import shorten_waits

BLANK = b"is blank, and"


def context_of(driver: Driver, seed: int) -> FaultContext:
    """Nodes are ready when they say so themselves; those that are not laila's when they run."""

    def ready(node: str) -> None:
        wait_until(lambda: _works(driver, node), 90.0, what=f"{node} to work again")

    rng = random.Random(seed)  # noqa: S311  repeatable on purpose
    return FaultContext(driver, driver.topology.names, rng, wait_ready=ready, proof_timeout=60.0)


def _works(driver: Driver, node: str) -> bool:
    return driver.state(node) is NodeState.RUNNING if driver.topology.client else is_ready(driver, node)


def is_ready(driver: Driver, node: str, path: str = "/readyz") -> bool:
    """Whether the node's status port says so. Each look by `laila health` costs 0.2 s of processor time.

    A blank replica is enough: these labs save nothing, and it is not ready while another fault keeps a peer down.
    """
    if not unsupported_reason(driver, Pods):  # this machine may not reach them
        return bool((pod := driver.require(Pods).pod(node)) and pod.ready)
    require_state(driver, node, NodeState.RUNNING, "wait for")
    address = driver.address(node)
    try:
        answer = get(ListenAddress(address.host, address.ports["status"]), path, timeout=5)
    except LailaError:
        time.sleep(0.03)
        return False
    return answer.status == 200 or BLANK in answer.body


def made(context: FaultContext, text: str) -> list[Fault]:
    """Faults of one turn, that are not done yet."""
    return [faults.make(context, FaultSpec.parse(one)) for one in text.split("+")]


def stuck_with(name: str, node: str, pid: str) -> Callable[[], Mapping[str, tuple[str, int]]]:
    """For `FaultContext.holders`: an answer once. At the second call the holder is stopped, and the caller waits."""
    asked: list[float] = []

    def holders() -> Mapping[str, tuple[str, int]]:
        asked.append(time.monotonic())
        if len(asked) > 1:
            print(f"asked again after {asked[1] - asked[0]:.3f} s", flush=True)
            sys.stdin.read()
        return {name: (node, int(pid))}

    return holders


@contextlib.contextmanager
def held(driver: Driver, text: str, seed: int, *holder: str) -> Iterator[str]:
    """The faults, proved; healed afterwards."""
    context, done = context_of(driver, seed), []
    if holder:
        context.holders = stuck_with(*holder)
    try:
        for fault in made(context, text):
            done.append((fault, fault_journal.inject(fault)))
        yield "; ".join(fault.prove() for fault, _ in done)
    finally:
        for fault, entry in reversed(done):
            fault_journal.heal(fault, entry)
        context.close_agents()


def main(run_id: str, text: str, seed: str, *holder: str) -> None:
    with (
        persistent_labs.attached(run_registry.load(run_id)) as driver,
        held(driver, text, int(seed), *holder) as proof,
    ):
        print(proof, flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    # A shell's background jobs inherit that it is ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.setsid()  # the tests signal its process group, as a terminal does
    shorten_waits(pytest.MonkeyPatch().setattr)
    main(*sys.argv[1:])
