"""A repair that copies no tombstones: a replica that missed a forget keeps the artifact."""

import broken


@broken.when_imported("laila.stores.replicated.repair.repair")
def skips_tombstones(module):
    honest = module._Pass._repair

    def _repair(self, difference):
        if not any(getattr(found, "gone", False) for found in difference.found.values()):
            honest(self, difference)

    module._Pass._repair = _repair
