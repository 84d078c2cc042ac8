"""Checks whether a deployment of laila keeps its promises: the topologies, the client programs and the steps.

It also owns the loading of topologies, the recipes of the node images, and the checks on file servers and of stateless
nodes. It may import `lab` and the whole library. Start reading at `system.py`.
"""

SYSTEM_NAME = "laila"
"""The name of this system in topology files and in the record of a run."""
