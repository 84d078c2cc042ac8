"""Checks of shared volumes: whether locks on a mount exclude other nodes, and whether reads are up to date."""
