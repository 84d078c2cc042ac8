"""A proposer that takes a preempted write for lost, although a competitor may have completed it."""

import broken


@broken.when_imported("laila.stores.replicated.register.proposer")
def forgets_its_proposal(module):
    def _is_over(name, write, current):
        write.proposal = None
        return not write.applies(current)

    module._is_over = _is_over
