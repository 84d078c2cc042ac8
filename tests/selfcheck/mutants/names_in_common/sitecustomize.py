"""`names` lists only names that every replica of the quorum has."""

import broken


@broken.when_imported("laila.stores.replicated.register.quorum_register")
def drops_doubtful_names(module):
    honest = module.QuorumRegister._names
    module.QuorumRegister._names = lambda self, *more: (honest(self, *more)[0], [])
