"""A shared store whose `names` keeps every name that it has listed once."""

import broken


@broken.when_imported("laila.stores.shared.store")
def keeps_removed_names(module):
    honest, seen = module.SharedArtifactStore.names, set()

    def names(self):
        seen.update(honest(self))
        return sorted(seen)

    module.SharedArtifactStore.names = names
