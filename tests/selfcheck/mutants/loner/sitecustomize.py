"""A replicated store that asks one replica, whichever, and takes it for a quorum."""

import random

import broken


@broken.when_imported("laila.stores.replicated.model.configuration")
def one_is_enough(module):
    module.Configuration.enough = lambda self, kind, ids: len(ids) >= 1


@broken.when_imported("laila.stores.replicated.register.quorum_rounds")
def one_is_asked(module):
    honest = module.QuorumRounds.ask

    def ask(self, view, call, enough, deadline, ids=None, *more, **named):
        members = [member.id for member in view] if ids is None else list(ids)
        one = [random.choice(members)]  # noqa: S311  no secret
        return honest(self, view, call, enough, deadline, one, *more, **named)

    module.QuorumRounds.ask = ask
