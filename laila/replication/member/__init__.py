"""One member of a store. It has no thread, clock or socket of its own: a `Host` provides those.

The hosts are a node (`replication.service`), a program that opens directories (`replication.local`), and the simulator
of the tests. docs/internals/replica-service.md lists the requests.
"""
