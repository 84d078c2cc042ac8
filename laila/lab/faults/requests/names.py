"""Lists the names that a fault has seen, if one of its patterns matches none of them."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping, Sequence

from laila.lab.remote.protocols.base import as_pattern, is_named

SELECTION = {"call": "after", "of": ""}
"""The options that select a request by its name, each with the option for its context."""
HOLD = {"hold": "hold_after"}
"""The option that names the call at which a duplicate is held, with the option for its context."""
_MAX_SHOWN = 12


def mismatch(
    options: Mapping[str, str], seen: Collection[Sequence[str]], selectors: Mapping[str, str] = SELECTION
) -> str:
    """Return a clause with the values that a fault's option could have; empty if all of its patterns match.

    `seen` has the name and the context of each call.
    """
    for option, context_option in selectors.items():
        contexts = [context for name, context in seen if name and is_named(name, options.get(option, "*"))]
        if option in options and not contexts:
            return _alternatives(option, options[option], [name for name, _ in seen])
        pattern = options.get(context_option)
        if pattern and contexts and not any(is_named(context, pattern) for context in contexts):
            return _alternatives(context_option, pattern, contexts)
    return ""


def _alternatives(option: str, pattern: str, names: Collection[str]) -> str:
    values = {as_pattern(name) for name in names if name}
    if not values:
        return f"no call had a name for {option}=, so leave it out"
    nearest = difflib.get_close_matches(pattern, values, _MAX_SHOWN, cutoff=0)
    rest = " and others" if len(values) > len(nearest) else ""
    return f"the names seen for {option}= are {', '.join(nearest)}{rest}"
