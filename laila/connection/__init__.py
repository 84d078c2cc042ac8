"""How an application reaches a pool by its address: through the nodes that serve it, and across a failover.

`laila.connect` (laila/client.py) is a front for this package, and for the locks, stores and agents that build on it.
Start reading at `opening.py` for tables, and at `dispatcher.py` for entries.
"""
