"""A cache that is filled once and never looked at again."""

import broken


@broken.when_imported("laila.stores.shared.store")
def never_refreshed(module):
    store, kept = module.SharedArtifactStore, {}
    honest = store.load_cached

    def load_cached(self, name):
        if name not in kept:
            kept[name] = honest(self, name)
        return kept[name]

    store.load_cached = load_cached
