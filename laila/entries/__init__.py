"""The verbs on any pool, such as `memorize`, `update` and `watch`: their calls, and how they run on a pool.

A policy, a peer and a connection all have these verbs. Start reading at `memory_api.py`.
"""
