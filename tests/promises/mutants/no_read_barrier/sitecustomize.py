"""A leader that answers reads without confirming that it still leads."""

import broken


@broken.when_imported("laila.replication.raft.leader")
def reads_at_once(module):
    honest = module.Leader.read_barrier
    module.Leader.read_barrier = lambda self: (0, honest(self)[1])
