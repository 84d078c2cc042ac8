"""A lock whose tokens begin anew with every process: a late write of a dead holder looks like a fresh one."""

import sys

import broken


@broken.when_imported("laila.locks.base")
def forgets_tokens(module):
    turns, honest = iter(range(1, 10**9)), module.Hold.__init__

    def begin(self, lock, token, *words, **more):
        honest(self, lock, next(turns), *words, **more)

    if "locks" in sys.orig_argv:  # a store would notice, and refuse every write
        module.Hold.__init__ = begin
        module.Hold.loss = ""  # or nearly every release would be refused, which could end the trial early
