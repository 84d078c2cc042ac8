"""Agents that are killed with SIGKILL at every line of their code and at random moments, and what they leave.

    python -m tests.agents.killing lines|moments SHARED KILLS

Runs in a process of its own, because it forks. Each child registers, registers again and publishes, as a new process
would, and says in a pipe what was acknowledged. After each kill a new reader and the seed's read the directory; one
JSON object per kill goes to stdout.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from laila.agents import DistributedAgent
from laila.maif import load_maif
from tests.agents.seed import seed_class
from tests.stores.shared.killing import OUR_CODE, in_child, kill_me_at, killed, read_all

_LIVES = 6


def started(shared: str, number: int, line: int | None) -> tuple[int, int]:
    """One agent, killed before the so many-th line of ours: its pid, and the end of a pipe to read from what it says.

    Each acknowledgement is written at once, and in the end how many lines it ran.
    """

    def work(pipe: int) -> None:
        lines = [0] if line is None else kill_me_at(line, OUR_CODE)
        agent = DistributedAgent(f"agent-{number}", shared)
        for done, call in (
            ("registered", agent.register),
            ("again", agent.register),
            ("published", lambda: agent.publish_result(f"task-{number}", {"n": number})),
        ):
            call()
            os.write(pipe, f"{done}\n".encode())
        sys.settrace(None)
        os.write(pipe, f"{lines[0]}\n".encode())

    return in_child(work)


def ended(pid: int, pipe: int) -> tuple[list[str], bool]:
    """What it said, and whether it was killed. Raises when it failed by itself."""
    return read_all(pipe).decode().split(), killed(pid)


def judged(shared: str, printed: dict[int, list[str]], killed: bool) -> dict[str, Any]:
    """Everything that was acknowledged so far is there, and nothing is torn."""
    missing, torn = [], []
    with DistributedAgent("reader", shared) as reader:
        known = {one["agent_id"]: one["status"] for one in reader.agents()}
        results = {one["task_id"]: one["status"] for one in reader.results()}
    seen = {one["agent_id"] for one in seed_class()("reader", shared).get_active_agents()}
    for number, fields in printed.items():
        name = f"agent-{number}"
        missing += [name] if "registered" in fields and known.get(name) not in ("active", "expired") else []
        missing += [f"{name} for the seed"] if "registered" in fields and name not in seen else []
        missing += (
            [f"task-{number}"] if "published" in fields and results.get(f"task-{number}") != "ok" else []
        )
    torn += [
        name for name, status in {**known, **results}.items() if status not in ("active", "expired", "ok")
    ]
    torn += [
        str(path)
        for path in [Path(shared) / "agent_states.maif"]
        if path.exists() and not load_maif(path).verify()
    ]
    return {
        "killed": killed,
        "acknowledged": sum(map(len, printed.values())),
        "missing": missing,
        "torn": torn,
    }


def at_lines(shared: str, kills: int) -> Iterator[dict[str, Any]]:
    """Kills spread evenly over all lines of one agent's work. Now and then one lives, and tells how many those are."""
    output: dict[int, list[str]] = {}
    lines = 0
    for number in range(kills):
        lives = number % _LIVES == 0
        line = 0 if lives else 1 + number * lines // kills
        fields, killed = ended(*started(shared, number, line))
        if lives:
            lines = int(fields.pop())
        output[number] = fields
        yield {"line": line, **judged(shared, output, killed)}


def at_moments(shared: str, kills: int) -> Iterator[dict[str, Any]]:
    """Kills at random moments of two agents that fight for the lock with a third, which lives."""
    rng = random.Random(3)  # noqa: S311  # not for secrets
    output: dict[int, list[str]] = {}
    begin = time.monotonic()
    ended(*started(shared, kills, None))
    whole = time.monotonic() - begin
    for first in range(0, kills, 3):
        children = [(number, started(shared, number, None)) for number in (first, first + 1, first + 2)]
        time.sleep(rng.uniform(0, whole))
        for _, (pid, _) in children[:2]:
            os.kill(pid, signal.SIGKILL)
        ends = {number: ended(pid, pipe) for number, (pid, pipe) in children}
        output |= {number: fields for number, (fields, _) in ends.items()}
        yield judged(shared, output, ends[first][1])


if __name__ == "__main__":
    how, directory, count = sys.argv[1:]
    for found in (at_lines if how == "lines" else at_moments)(directory, int(count)):
        print(json.dumps(found), flush=True)
