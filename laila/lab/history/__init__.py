"""Histories: recording the operations of a run, reading them back, and judging files from other tools."""

ROLE = "role"
ROLE_END = "role-end"
"""The events at which a node gains and loses a role."""
