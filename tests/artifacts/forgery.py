"""Builds artifact files by hand."""

from __future__ import annotations

import hashlib
import struct


def sealed(data: bytes) -> bytes:
    """With a footer that fits: what anybody can do."""
    body = data[:-48]
    return body + b"FIAM" + struct.pack(">Q", len(data)) + hashlib.sha256(body).digest() + bytes(4)
