"""A leader that commits an entry before any follower has it."""

import broken


@broken.when_imported("laila.replication.raft.leader")
def commits_alone(module):
    def advance_commit(self):
        self._log.commit = max(self._log.commit, self._log.stable)

    def flush(self, honest=module.Leader.flush):
        honest(self)
        self.sent = self._log.last  # otherwise it would wait for a follower before it writes

    module.Leader.advance_commit, module.Leader.flush = advance_commit, flush
