"""Where the parts of a record are in its file. A link receives a large value straight into these places."""

from __future__ import annotations

import struct
from collections.abc import Sequence

FIXED = struct.Struct("<8sHHIIIQ")
"""The beginning of a record; see pools/record_format.py."""
ALIGNMENT = 64


def buffer_positions(key: bytes, head_size: int, sizes: Sequence[int]) -> list[int]:
    """Return where buffers of these sizes begin in a record's file."""
    positions = []
    position = FIXED.size + 8 * len(sizes) + len(key) + head_size
    for size in sizes:
        position += -position % ALIGNMENT
        positions.append(position)
        position += size
    return positions
