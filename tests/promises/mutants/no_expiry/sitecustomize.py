"""Agents without heartbeats stay active."""

import broken


@broken.when_imported("laila.agents.registry")
def never_expires(module):
    def active(registry):
        return registry.describe(
            list(registry.usable(registry._storage.beats.recent_names(), expected=True).values())
        )

    module.EXPIRED = module.ACTIVE
    module.AgentRegistry.active = active
