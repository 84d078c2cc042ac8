"""Every PeerLost says that the call cannot have run."""

import broken


@broken.when_imported("laila.errors")
def always_no(module):
    honest = module.PeerLost.__init__
    module.PeerLost.__init__ = lambda self, message, executed="": honest(self, message, executed="no")
