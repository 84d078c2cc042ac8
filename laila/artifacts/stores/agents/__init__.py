"""Agents in a shared directory: registrations, heartbeats and results."""

from __future__ import annotations

from laila.artifacts.stores.agents.agent import DistributedAgent

__all__ = ["DistributedAgent"]
