"""The calls that a relay has seen. A campaign learns its points from them, and a report draws them.

No argument of a call in a known protocol leaves the relay: ids are recorded only as checksums, which show the calls
that belong together.
"""

from __future__ import annotations

import re
import time
import zlib
from collections import Counter
from typing import Any

from .protocols.base import REQUEST, Call

_PER_LINK, _AFTER_HIT, _PER_NAME, _MAX_CALLS = 400, 200, 5, 5000
"""A link's first calls are recorded, then those that follow a hit, and a few of every other name."""
_ID = re.compile(rb"(?<![\w-])(?=[\w-]*\d)[\w-]{8,80}(?![\w-])")
_SEARCHED, _MAX_IDS = 4096, 12


def ids_in(text: bytes) -> list[int]:
    """Return a checksum of each word that may be an id."""
    return [zlib.crc32(word) for word in dict.fromkeys(_ID.findall(text[:_SEARCHED]))][:_MAX_IDS]


def _outcome(call: Call) -> dict[str, Any]:
    return {
        "status": call.status,
        "empty": call.empty,
        "refused": call.refused,
        "uncommitted": call.uncommitted,
    }


class Recording:
    """The calls to one node. Each is a JSON object with the fields of `campaign.calls.ObservedCall`.

    If `caller` names a source, all of its calls are recorded, and all writes and ends of transactions.

    Attributes:
        is_complete: Whether none of those was left out for lack of room.
    """

    def __init__(self, caller: str = "") -> None:
        self.samples: list[dict[str, Any]] = []
        self.is_complete = True
        self._caller = caller
        self._open: dict[Call, dict[str, Any]] = {}
        self._hit: dict[Call, dict[str, Any]] = {}
        self._counts = Counter[tuple[object, ...]]()

    def began(self, call: Call, source: str, port: int, *, is_selected: bool, **fields: Any) -> None:
        link, kind = (source, port), (source, port, call.name or call.text[:4])
        is_needed = self._caller and call.name and (source == self._caller or call.write or call.context)
        is_rare = self._counts[kind] < _PER_NAME
        if not (is_needed or is_selected or is_rare or self._counts[link] < _PER_LINK):
            return
        limit = _MAX_CALLS + _PER_LINK if is_rare else _MAX_CALLS
        if len(self.samples) >= limit:
            self.is_complete = False
            return
        self._counts.update((link, kind))
        sample = self._open[call] = fields | {
            "source": source,
            "port": port,
            "name": call.name,
            "head": "" if call.name else call.text.decode("latin-1"),
            "context": call.context,
            "failable": call.failable,
            "pushed": call.pushed,
            "write": call.write,
            "start": time.time(),
            "size": 0,
            "digest": 0,
            "ids": ids_in(call.text),
            "reply_ids": [],
        }
        self.samples.append(sample)

    def forwarded(self, call: Call, side: str, data: bytes) -> None:
        if (sample := self._open.get(call)) is None:
            return
        if side == REQUEST:
            sample["size"], sample["digest"] = sample["size"] + len(data), zlib.crc32(data, sample["digest"])
        else:
            sample |= {"end": time.time(), **_outcome(call)}
        if len(ids := sample[key := "ids" if side == REQUEST else "reply_ids"]) < _MAX_IDS:
            sample[key] = list(dict.fromkeys(ids + ids_in(data)))

    def ended(self, call: Call) -> None:
        if (sample := self._open.pop(call, None)) is not None:
            sample |= _outcome(call)

    def abandoned(self, call: Call, *, is_held: bool = False) -> None:
        """Note that a client will not get a reply. One that has begun counts as received, unless it is held."""
        sample = self._open.get(call) or self._hit.get(call)
        if sample is not None and (is_held or "end" not in sample):
            sample["abandoned"] = True

    def hit(self, call: Call, effect: str) -> None:
        if (sample := self._open.get(call)) is not None:
            sample["effect"], self._hit[call] = effect, sample
        for link in [key for key in self._counts if len(key) == 2]:
            self._counts[link] = min(self._counts[link], _PER_LINK - _AFTER_HIT)
