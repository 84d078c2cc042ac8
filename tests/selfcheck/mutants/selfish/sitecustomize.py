"""A replicated store whose reads do not put back what they give: a later read may find it gone."""

import broken


@broken.when_imported("laila.stores.replicated.register.quorum_register")
def never_puts_back(module):
    def _write_back(self, view, name, copy, *more, **named):
        if copy is not None:
            self._seen.remember(name, copy.info.tag)

    module.QuorumRegister._write_back = _write_back
