"""Communication between nodes: policies, peers, links, and the protocol between them.

`verbs/` has the calls on entries, `transport/` the links, and `wire/` their protocol, without I/O. The package may
import `pools`, `system` and `codec`. Start reading at `policy.py`, and then at `verbs/memory_api.py`.
"""
