"""A replicated pool that checks the condition of a write, and then writes unconditionally."""

import broken


@broken.when_imported("laila.stores.replicated.register.entries")
def is_not_atomic(module):
    honest = module.Entries.write

    def write(self, name, payload, condition=None):
        if condition is not None and not condition(self.stat(name)):
            return None
        return honest(self, name, payload)

    module.Entries.write = write
