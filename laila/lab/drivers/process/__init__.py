"""Nodes as plain processes, and the proxy that forwards their links."""
