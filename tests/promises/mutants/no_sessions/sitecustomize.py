"""A replicated store that runs a transaction again when its client repeats it."""

import broken


@broken.when_imported("laila.replication.member.state_machine")
def forgets_results(module):
    module.Sessions.earlier_result = lambda self, transaction, revision: None
