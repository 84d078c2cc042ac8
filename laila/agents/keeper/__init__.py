"""A small process that renews a lease while its worker cannot, because native code holds the GIL.

`client.py` is the worker's side, and `program.py` the process.
"""
