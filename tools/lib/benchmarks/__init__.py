"""Benchmarks that compare laila with raw sockets and with similar libraries."""
