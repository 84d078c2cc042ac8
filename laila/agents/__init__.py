"""Agents in a shared directory or in a pool: registrations, heartbeats, tasks and results.

It may import `stores` and the packages below it. Start reading at `agent.py`, and then at `tasks.py` and `worker.py`.
"""

from __future__ import annotations

from laila.agents.agent import DistributedAgent
from laila.agents.worker import RunSummary

__all__ = ["DistributedAgent", "RunSummary"]
