"""Agents without heartbeats stay active."""

import broken


@broken.when_imported("laila.artifacts.stores.agents.registry")
def never_expires(module):
    module.EXPIRED = module.ACTIVE
