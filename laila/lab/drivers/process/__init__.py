"""Nodes as plain processes, and the proxy that carries their links."""
