"""Nodes as services of a compose project."""
