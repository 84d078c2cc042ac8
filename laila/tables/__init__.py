"""How stores and agents reach the `Table` of a pool: by its address, through nodes, and across a failover.

The interface is in `pools/table.py`. Start reading at `opening.py`.
"""
