"""The step on agents: wall clocks have no effect on which agents are active.

No finding depends on the speed of the machine. Agents that must stay active have an expiry that is longer than the step
and shorter than the jump. Agents that must expire have the shortest expiry, and the step waits for them.
"""

from __future__ import annotations

import operator
from collections.abc import Collection

from laila.lab.faults.clock_faults import ClockSkew
from laila.lab.faults.schedule import FaultSpec
from laila.lab.faults.turn_runner import run_turn
from laila.lab.run.steps import SkipStep
from laila.promises.session import LailaSession
from laila.system.runtime.concurrency import wait_until

JUMP = 86_400
"""Seconds by which the clocks jump."""
LONG = 3600.0
"""Seconds until an agent expires that must stay active."""
SHORT = 0.1
"""Seconds until an agent expires that falls silent."""
_KEY = "alive"
"""The directory of this step's agents."""


def clock_jumps_are_ignored(session: LailaSession) -> str:
    """One node's clock jumps a day forward and another's a day back; then both are restored.

    Agents register before and during the jump. Every node lists the active ones before, during and after it: with a
    reader that has been open since the beginning, and with a new one.
    """
    session.require_safe_volume()
    if why := ClockSkew.unsupported_reason(session.driver):
        raise SkipStep(why)
    ahead, behind = session.rng.sample(session.names, 2)
    jumps = [FaultSpec.parse(f"clock:seconds={by}@{node}") for by, node in ((JUMP, ahead), (-JUMP, behind))]
    before = _register(session, "before", LONG)
    _judge(session, before.values(), (), "before the jump")
    with run_turn(session.fault_context(), jumps) as turns:
        for turn in turns:
            session.history.event("note", turn.proof, node=turn.nodes[0])
        _judge(
            session,
            before.values(),
            (),
            f"while the clock of {ahead} was a day ahead, and that of {behind} a day behind",
        )
        for node, agent in before.items():
            session.must(session.programs.at(node, "agents"), "heartbeat", value=agent)
        live = [*before.values(), *_register(session, "during", LONG).values()]
        silent = _register(session, "silent", SHORT).values()
        _judge(session, live, (), f"after heartbeats with the wrong clocks of {ahead} and {behind}")
    _judge(session, live, silent, f"after the clocks of {ahead} and {behind} were corrected")
    return (
        f"the clocks of {ahead} and {behind} jumped by a day and back: {len(live)} agents stayed active on all nodes, "
        f"and {len(silent)} without heartbeats expired"
    )


def _register(session: LailaSession, kind: str, expiry: float) -> dict[str, str]:
    """Register an agent on each node. Return their ids by node."""

    def register(node: str) -> str:
        agent = f"{kind}-{node}"
        session.must(session.programs.at(node, "agents"), "register", key=_KEY, value=agent, expiry=expiry)
        return agent

    return session.each(register)


def _judge(session: LailaSession, live: Collection[str], silent: Collection[str], when: str) -> None:
    """Fail if a reader omits a live agent, or still lists a silent one after the timeout."""

    def overdue() -> list[str]:
        lists = session.each(
            lambda node: session.must(session.programs.at(node, "agents"), "active", key=_KEY)
        )
        seen = {f"the {age} reader on {node}": ids for node in lists for age, ids in lists[node].items()}
        missing = [
            f"{by} does not list {agent}" for by, ids in seen.items() for agent in live if agent not in ids
        ]
        session.fail_on(missing, f"agents counted as dead within their expiry, {when}")
        return [f"{by} lists {agent}" for by, ids in seen.items() for agent in silent if agent in ids]

    within = session.thresholds.heal_within
    session.fail_on(
        wait_until(overdue, within, interval=SHORT, done=operator.not_),
        f"agents were active {within:g} s beyond their expiry, {when}",
    )
