"""Histories: recording the operations of a run, reading them back, and judging files from other tools."""
