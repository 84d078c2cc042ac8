"""Every PeerLost says that the call may have run, so a caller can never repeat one safely."""

import broken


@broken.when_imported("laila.errors")
def always_maybe(module):
    honest = module.PeerLost.__init__
    module.PeerLost.__init__ = lambda self, message, executed="": honest(self, message, executed="maybe")
