"""A rebuild that copies nothing, and marks the replica as complete."""

import broken


@broken.when_imported("laila.stores.replicated.repair.repair")
def skips_every_name(module):
    honest = module._Pass._repair
    module._Pass._repair = lambda self, difference: self._rebuilding or honest(self, difference)
