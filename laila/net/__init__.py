"""Links between nodes, the protocol on them, and the futures of their requests. It knows no pool and no entry.

`transport/` has the links, and `wire/` their protocol, without I/O. Start reading at `network.py`, and then at
`transport/multiplexer.py`.
"""
