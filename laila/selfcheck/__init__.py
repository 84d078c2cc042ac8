"""laila as a system under test: its topologies, its client programs, and the steps of its check.

It also owns the recipes of the node images, and the checks on file servers and of stateless nodes. It may import `lab`
and the whole library. Start reading at `system.py`.
"""

SYSTEM_NAME = "laila"
"""The name of this system in topology files and in the record of a run."""
