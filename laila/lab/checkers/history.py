"""The old place of `laila.lab.history.read`, for one release."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from laila.common.deprecation import warn_renamed


def __getattr__(name: str) -> Any:
    found = getattr(import_module("laila.lab.history.read"), name)
    warn_renamed(__name__, "laila.lab.history.read")
    return found
