"""An acceptor that votes for every proposal, whatever it has promised."""

import broken


@broken.when_imported("laila.stores.replicated.model.ballots")
def ignores_its_promise(module):
    module.Promise.admits = lambda self, info: True
