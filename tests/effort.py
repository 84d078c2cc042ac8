"""How much the tests try. `./tools/test --thorough` repeats more often, and with larger inputs."""

from __future__ import annotations

import os
from typing import TypeVar

T = TypeVar("T")
THOROUGH = bool(os.environ.get("LAILA_TEST_THOROUGH"))


def amount(usual: T, thorough: T) -> T:
    return thorough if THOROUGH else usual
