"""The C library, for the calls that Python lacks. Few programs need it, so `ctypes` is imported at the first use."""

from __future__ import annotations

import functools
import os
from typing import Any


@functools.cache
def library() -> Any:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


def last_error() -> OSError:
    """Return the error of this thread's last call."""
    import ctypes

    return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def checked(result: int) -> int:
    """Return the result of a call. Raises OSError if it is negative."""
    if result < 0:
        raise last_error()
    return result
