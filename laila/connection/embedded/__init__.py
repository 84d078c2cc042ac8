"""The embedded store: a local directory that behaves as a cluster does, without a node.

It is a replicated store with one member, which the programs that use it take turns at running. So conditions on several
entries, versions, expiry, watches and recovery from a crash are the very code of a cluster. The SQLite pool would be
quicker to share, but it has no transactions on entries and no history for watches. A node inside the first program
would stop all others whenever that one is restarted, or waits in a debugger.

Start reading at `directory.py` for what is on the disk, and at `pool.py` for what a connection gets.
"""
