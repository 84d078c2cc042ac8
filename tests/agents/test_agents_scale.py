"""Many agents and results: what is written grows with their number, not with its square."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila.agents import DistributedAgent, summary
from laila.agents.directory import AgentDirectory
from tests.agents.seed import seed_class
from tests.support.effort import amount

AGENTS = amount(60, 500)


def written() -> int:
    """Bytes that this process has handed to the kernel so far."""
    lines = Path("/proc/self/io").read_text().splitlines()
    return int(next(line for line in lines if line.startswith("wchar:")).split()[1])


@pytest.mark.thorough
def test_many_agents_and_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All are listed, and a late one costs what an early one did."""
    monkeypatch.setattr(summary, "IMMEDIATE_LIMIT", summary.IMMEDIATE_LIMIT * AGENTS // 500)
    marks = {0: written()}
    for number in range(1, AGENTS + 1):
        name, can = f"worker-{number:05}", [f"c{number % 10}"]
        with DistributedAgent(name, tmp_path, capabilities=can, expiry=3600) as agent:
            agent.register()
        if number in (AGENTS // 4, AGENTS // 2, AGENTS):
            marks[number] = written()
    each_early = (marks[AGENTS // 2] - marks[AGENTS // 4]) / (AGENTS // 4)
    each_late = (marks[AGENTS] - marks[AGENTS // 2]) / (AGENTS // 2)
    assert each_late < 2 * each_early
    assert marks[AGENTS] - marks[0] < 25_000 * AGENTS + 150 * AGENTS**2, "one rewrite for each is more"
    with DistributedAgent("publisher", tmp_path) as agent:
        before = written()
        for number in range(AGENTS):
            agent.publish_result(f"task-{number:05}", {"n": number})
        assert (written() - before) / AGENTS < 10_000
        assert len(agent.get_active_agents("c3")) == AGENTS // 10
        results = agent.results()
        assert (len(results), {one["status"] for one in results}) == (AGENTS, {"ok"})
        assert agent.get_result(f"task-{AGENTS - 1:05}")["result"] == {"n": AGENTS - 1}  # type: ignore[index]
        fresh = AgentDirectory(tmp_path, agent.trust)
        assert len(fresh.get_active_agents()) == len(fresh.agents()) == AGENTS
    listed = len(seed_class()("r", str(tmp_path)).get_active_agents())
    assert AGENTS * 3 // 4 <= listed <= AGENTS, "the summary may lag by a quarter, and by no more"
