"""During a change of the members, a quorum of the old members is enough."""

from dataclasses import replace

import broken


@broken.when_imported("laila.stores.replicated.model.configuration")
def ignores_the_next_members(module):
    honest = module.Configuration.enough
    module.Configuration.enough = lambda self, kind, ids: honest(replace(self, next=()), kind, ids)
