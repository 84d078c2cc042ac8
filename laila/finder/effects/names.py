"""Names for the kinds of call. Readers mask ids, but cannot know that `alice` in /users/alice is one."""

from __future__ import annotations

import itertools
import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from laila.lab.remote.calls import Call
from laila.lab.remote.protocols.base import is_named

_MIN_REPEATS = 3
_MAX_VARIANTS = 12
"""More names than this that differ in one word are one kind, with that word as an argument."""


def generalized(
    calls: Iterable[Call],
    stable: Collection[object],
    repeats: int = _MIN_REPEATS,
    variants_of_one: float = _MAX_VARIANTS,
) -> dict[str, str]:
    """Map the name of each call to that of its kind.

    A word is an id if `repeats` names that are not `stable` differ only in it. So it is in more than
    `variants_of_one` stable routes or keys, but statements with different fingerprints are different.
    """
    is_statement = {call.name: call.protocol.has_rows for call in calls}
    variants: dict[str, list[str]] = defaultdict(list)
    for name in sorted(is_statement):
        words = list(re.finditer(r"[A-Za-z0-9]+", name))[2:]
        for word in words[-1:] if is_statement[name] else words:
            variants[f"{name[: word.start()]}*{name[word.end() :]}"].append(name)
    general = {name: name for name in is_statement}
    for pattern, members in variants.items():
        if is_statement[members[0]] and len(members) < _MIN_REPEATS:
            continue
        passing = [name for name in members if name not in stable]
        if len(members) > variants_of_one and not is_statement[members[0]]:
            general |= dict.fromkeys(members, pattern)
        elif len(passing) >= repeats:
            general |= dict.fromkeys(passing, pattern)
    return general


def varying(runs: Sequence[Sequence[Call]]) -> list[str]:
    """Return the patterns of the names that differ from run to run, given the calls of each run."""
    stable = set.intersection(*({call.name for call in calls} for calls in runs))
    general = generalized(itertools.chain(*runs), stable, repeats=2, variants_of_one=math.inf)
    return sorted({pattern for name, pattern in general.items() if name != pattern})


def general_name(call: Call, patterns: Iterable[str]) -> str:
    """Return the name of a call, with `*` for a word that varies."""
    return next((pattern for pattern in patterns if is_named(call.name, pattern)), call.name)
