"""The log of the writes of named credentials, which a node keeps with `log_writes`.

A line is written when a write has passed its grants, before it runs. So a write that failed, or was sent again, has a
line too, and none that took effect lacks one.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from laila.trust.grants import NamedCredential

MAX_KEYS = 20
"""The most keys in one line. `count` says how many the write has."""
_MAX_KEY = 200

_log = logging.getLogger("laila.node.writes")
_log.setLevel(logging.WARNING)


def enable(is_wanted: bool) -> None:
    _log.setLevel(logging.INFO if is_wanted else logging.WARNING)


def is_enabled() -> bool:
    return _log.isEnabledFor(logging.INFO)


def record(named: NamedCredential, application: str, operation: str, keys: Sequence[object]) -> None:
    """Log one write. A key is the id of an entry, a prefix of names, or `SPACE/NAME`."""
    shown = [key[:_MAX_KEY] for key in keys[:MAX_KEYS] if isinstance(key, str)]
    fields = {"credential": named.name, "application": application, "operation": operation}
    _log.info("write", extra={**fields, "keys": shown, "count": len(keys)})
