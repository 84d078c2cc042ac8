"""The environment variables that laila reads, so that a misspelled one is refused instead of ignored.

With LAILA_ACCES a node would let everyone in, and with LAILA_LOCK a command would take another lock than its peers.
Variables that resemble none of these names may belong to other programs, and are left alone.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from laila.errors import BadConfig

NAMES = (
    "ACCESS", "ADVERTISE", "ALLOW_NODES", "ALSO_ACCEPT", "AWAIT_NAMES", "CONFIG", "GRACE", "IDENTITY_DIR", "LIMITS",
    "LISTEN", "LOCKS", "LOCK_TOKEN", "LOG_FORMAT", "LOG_LEVEL", "LOG_WRITES", "NAME", "NODE", "PEERS", "POOLS",
    "PROGRESS", "REPLICAS", "RESOLVE_EVERY", "SECRET_FILE", "STATEFULSET", "STATE_DIR", "STATUS", "STORE",
    "UNCHECKED_VOLUMES", "VOLUMES",
)  # fmt: skip
"""Each follows `LAILA_`."""
_PREFIX = "LAILA_"
_LIKE_OURS = re.compile(r"\W*(?:L[AIL]{3,5}[\W_]+|LAILA)(.*)", re.IGNORECASE | re.DOTALL)
_NOT_SETTINGS = re.compile(
    r"""(?x) LAILA_ (?:
        (?: LAB | TEST | SERVER | HOST | NFS )_.*           # of the lab, and of the compose files
        | (?: .*_ )? (?: PORT | SERVICE ) (?: _.* )?        # Kubernetes sets these for each Service named laila…
    )"""
)
_GUARDS = {"ACCESS": "ACCESS", "ACL": "ACCESS", "RULES": "ACCESS", "ALLOW": "ALLOW_NODES"}
"""Any name with such a beginning is taken for a setting that keeps others out."""
_OTHER_WORDS = {
    "SECRET": "SECRET_FILE",
    "STATE": "STATE_DIR",
    "DATA_DIR": "STATE_DIR",
    "IDENTITY": "IDENTITY_DIR",
}
"""Names that one would guess for a setting. With LAILA_SECRET, a command would verify no signer."""
_SIMILARITY = 0.8


def refuse_misspelled(variables: Iterable[str]) -> None:
    """Raise BadConfig if one of these names looks like a variable of laila, but is none."""
    mistakes = []
    for variable in sorted(variables):
        if meant := _meant_by(variable):
            mistakes.append(
                f"{variable!a} is set, but is not a known setting; did you mean {_PREFIX}{meant}?"
            )
    if mistakes:
        raise BadConfig(f"{' '.join(mistakes)} Correct the name, or unset it")


def _meant_by(variable: str) -> str:
    """Return the name that a variable misspells, or ""."""
    match = _LIKE_OURS.fullmatch(variable)
    if match is None or variable.removeprefix(_PREFIX) in NAMES or _NOT_SETTINGS.fullmatch(variable):
        return ""
    import difflib  # `laila health` must start quickly

    name = match[1].strip().upper()
    if name in _OTHER_WORDS:
        return _OTHER_WORDS[name]
    for beginning, guard in _GUARDS.items():
        if name.removeprefix("NODE_").startswith(beginning):
            return guard
    return next(iter(difflib.get_close_matches(name, NAMES, n=1, cutoff=_SIMILARITY)), "")
