"""A replica whose disk was exchanged counts at once, without a rebuild."""

import broken


@broken.when_imported("laila.stores.replicated.members.member_connections")
def never_rebuilding(module):
    honest = module.ReplicaIdentity
    module.ReplicaIdentity = lambda *ids, rebuilding, **more: honest(*ids, **more)
