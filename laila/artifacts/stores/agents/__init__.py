"""Agents in a shared directory or in a pool: registrations, heartbeats and results."""

from __future__ import annotations

from laila.artifacts.stores.agents.agent import DistributedAgent

__all__ = ["DistributedAgent"]
