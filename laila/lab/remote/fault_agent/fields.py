"""The fields of the requests to a fault agent, and their valid values."""

from __future__ import annotations

import os
import re
from typing import Any

from laila.lab.remote.fault_agent.system import (
    AgentError,
)

FIELDS: dict[str, Any] = {
    "port": (1, 65535),
    "connection": (0, 1 << 62),
    "depth": (0, 1000),
    "trips": (0, 1000),
    "count": (1, 100_000),
    "bytes": (0, 1 << 30),
    "kbit": (8.0, 1e8),
    "ms": (0.0, 60_000.0),
    "jitter_ms": (0.0, 60_000.0),
    "within": (0.01, 120.0),
    "seconds": (0.0, 86400.0),
    "fault": "[0-9a-z]{1,16}",
    "host": "(?s).*",
    "message": "(?s).*",
    "tag": "[ -~]{8}",
    "path": r"(?s)/[^\0]*",
    "rules": ["-[sd] [0-9a-f.:]+ [ -~]+"],
}
"""The valid values of each field: bounds for a number (integer bounds mean an integer), or a pattern for a string or
for the strings in a list.
"""


def checked(name: str, value: Any) -> Any:
    """Return a field's validated value. Raises AgentError, saying what was expected."""
    constraint = FIELDS[name]
    if isinstance(constraint, tuple):
        if type(value) in (int, float) and constraint[0] <= value <= constraint[1]:
            return type(constraint[0])(value)
        raise AgentError(
            f"{name} must be a number from {constraint[0]:g} to {constraint[1]:g}, not {value!r}"
        )
    several = isinstance(constraint, list)
    strings, pattern = (value, constraint[0]) if several else ([value], constraint)
    if not (isinstance(strings, list) and strings and all(isinstance(string, str) for string in strings)):
        raise AgentError(f"{name} must be {'a list of strings' if several else 'a string'}, not {value!r}")
    if wrong := [string for string in strings if not re.fullmatch(pattern, string)]:
        raise AgentError(f"{name} must match {pattern}, not {wrong[0]!r}")
    return os.path.normpath(value) if name == "path" else value
