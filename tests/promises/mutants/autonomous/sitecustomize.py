"""A member that has lost its leader serves clients by itself: it reads its own table, and acknowledges any write."""

import math

import broken


def is_alone(member):
    return member.lag.heard_at > -math.inf and not member.raft.leader_id


@broken.when_imported("laila.replication.member.requests")
def answers_alone(module):
    view_of, lead = module.view_of, module.Member.lead

    class Alone:
        def __init__(self, member):
            self.revision = member.machine.table.header.revision

        def read(self, reply, scope, read):
            reply((self.revision, read()))

        def write(self, reply, *transaction):
            reply((0, self.revision, 0))

    module.Member.lead = lambda self: Alone(self) if is_alone(self) else lead(self)
    module.view_of = lambda member, *more: (
        view_of(member, *more) | ({"leader": member.raft.id} if is_alone(member) else {})
    )


@broken.when_imported("laila.replication.client")
def accepts_older_revisions(module):
    module.Client._seen = lambda self: 0
