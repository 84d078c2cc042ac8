"""Paths in a home directory. A user may have none, as in a container that runs under an arbitrary user id."""

from __future__ import annotations

from pathlib import Path

from laila.errors import BadConfig
from laila.system.files.paths import local_path


def expanded(path: str | Path, advice: str = "write the path without ~") -> Path:
    """Replace `~` or `~USER` at the beginning of a path. Raises BadConfig with the advice if there is no such home."""
    try:
        return local_path(path, "the value").expanduser()
    except RuntimeError:
        raise BadConfig(f"{path} cannot be found, because the user has no home directory; {advice}") from None
