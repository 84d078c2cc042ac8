"""Raft without I/O: messages and ticks go in, messages and log writes come out.

The algorithm is that of Ongaro, "Consensus: Bridging Theory and Practice" (2014). Section numbers refer to it.
"""
