"""Old public names: they work for one release, with a warning."""

from __future__ import annotations

import warnings


def warn_renamed(old: str, new: str) -> None:
    """Warn at the line that used the old name. Call it from the property or the `__getattr__` that serves the name."""
    warnings.warn(f"{old} is {new} now", DeprecationWarning, stacklevel=3)
