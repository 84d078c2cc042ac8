"""Replication: an ordered table of keys and bytes that Raft keeps equal on several members, and the pool on it.

Only `pool.py` knows entries, and artifacts are built on `client.Client` elsewhere. The package may import `peering`,
`pools`, `system` and `codec`. Start reading at docs/internals/replication.md, and then at `client.py`.
"""
