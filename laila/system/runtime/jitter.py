"""The generator for pauses, and for choices that only spread load.

The functions of `random` share one generator with the program. A seeded training run would get other batches whenever
a node is down. This one has no state, so forked children do not repeat each other's pauses either.
"""

from __future__ import annotations

from random import SystemRandom

jitter = SystemRandom()
