"""laila as a system under test: its topologies, its client programs, and the steps of its check."""
