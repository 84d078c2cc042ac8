"""The workload of the drills: one writer of artifacts and one of entries, which remember what was acknowledged."""

from __future__ import annotations

import itertools
import random
import secrets
from collections import Counter
from collections.abc import Sequence

from laila.lab.checkers import atomic
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Judgement
from laila.lab.workloads.base import ClientId, Invocation, Script
from laila.lab.workloads.builtin import Register

KINDS = ("artifact", "entry")
CALL_TIMEOUT = 120.0
"""Longer than laila's own timeouts, so that these decide whether a call fails."""


class Writers(Register):
    """Each client writes increasing numbers to keys of its own, and reads one of them after every write.

    Every other write has a new key, because overwriting a key would hide that its earlier value was lost.
    """

    def __init__(self) -> None:
        super().__init__(prefix=secrets.token_hex(3), keys=3, pause=0.2)
        self.acknowledged: dict[str, int] = {}
        self.writes = Counter(dict.fromkeys(KINDS, 0))
        self._numbers = {kind: itertools.count(1) for kind in KINDS}

    def setup(self, client_id: ClientId) -> Script:
        yield from ()

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        kind = KINDS[client_id.number]
        for number in self._numbers[kind]:
            name = f"once-{number}" if number % 2 else f"often-{number % self.keys}"
            key = f"{kind}-{self.prefix}-{name}"
            if (yield Invocation("write", key, number, CALL_TIMEOUT, pause=self.pause)).ok:
                self.acknowledged[key] = number
                self.writes[kind] += 1
                yield Invocation("read", rng.choice(self._keys_of(kind)), timeout=CALL_TIMEOUT)

    def finish(self, client_id: ClientId) -> Script:
        for key in self._keys_of(KINDS[client_id.number]):
            yield Invocation("read", key, timeout=CALL_TIMEOUT)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return atomic.judge_all([op for op in ops if op.key in self.acknowledged])

    def _keys_of(self, kind: str) -> list[str]:
        return [key for key in list(self.acknowledged) if key.startswith(kind)]
