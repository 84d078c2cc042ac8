"""Agents without heartbeats stay active."""

import broken


@broken.when_imported("laila.agents.registry")
def never_expires(module):
    module.EXPIRED = module.ACTIVE
