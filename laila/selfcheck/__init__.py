"""laila as a system under test: its topologies, its client programs, and the steps of its check."""

SYSTEM_NAME = "laila"
"""The name of this system in topology files and in the record of a run."""
