"""Replication: an ordered table of keys and bytes that Raft keeps equal on several members.

It knows neither entries nor artifacts. `ReplicatedPool` and `ReplicatedStore` build those on `client.Client`.
docs/internals/replication.md describes the parts.
"""
