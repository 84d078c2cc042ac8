"""Workloads that users write as a class with operations and rules."""
