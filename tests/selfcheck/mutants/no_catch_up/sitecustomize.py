"""A change of the members that does not bring the next members up to date."""

import broken


@broken.when_imported("laila.stores.replicated.store")
def copies_nothing(module):
    module.ReplicatedStore._catch_up = lambda self, view: None
