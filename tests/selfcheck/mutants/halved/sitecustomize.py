"""A replicated store in which half a majority elects a leader, commits entries and confirms reads."""

import broken


@broken.when_imported("laila.replication.raft.core")
def half_elects(module):
    honest = module.Raft._count_vote

    def _count_vote(self, id):
        # Not at once, or every member would elect itself before its links are up.
        if self._votes is not None and getattr(self, "was_led", False):
            self._votes.update(self._voters())
        honest(self, id)

    def tick(self, honest=module.Raft.tick):
        self.was_led = getattr(self, "was_led", False) or bool(self.leader_id)
        honest(self)

    module.Raft._count_vote, module.Raft.tick = _count_vote, tick


@broken.when_imported("laila.replication.raft.leader")
def half_commits(module):
    honest = module.Leader._adopt

    def _adopt(self, membership):
        honest(self, membership)
        self._quorum = max(1, self._quorum // 2)

    module.Leader._adopt = _adopt
