"""Runs the user's test command, and returns recordings. It judges nothing. Start with `program` and `recorder`."""
