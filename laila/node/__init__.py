"""The node: a daemon around one policy, with its configuration and its status port.

It may import the whole library, but not `lab`. Start reading at `daemon.py`; `settings.py` lists what can be set.
"""
