"""Rank the items of an artifact by the words of a query: Okapi BM25 (Robertson and Zaragoza, 2009).

Words are compared ignoring case and English plural endings. Chinese and Japanese have no spaces, so
each of their characters counts as a word. There is no language model: a synonym is not found.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from typing import Any

from laila.errors import BadValue, UnsupportedType

K1 = 1.2
"""BM25's usual value for how soon repeats of a word stop counting."""
B = 0.75
"""BM25's usual value for how much a long document is discounted."""
_UNSPACED = "\u3040-\u30ff\u3400-\u9fff"
_INDIC = (
    "\u0900-\u0963\u0966-\u0dff"  # their vowel signs are not letters to `re`; 0964 and 0965 end a sentence
)
_WORD = re.compile(f"[{_UNSPACED}]|(?:[^\\W_{_UNSPACED}]+|[{_INDIC}]+)+")
_PIECE = re.compile(r".{1,255}(?:\s|\Z)|.{1,256}", re.DOTALL)
"""Texts are normalized in pieces, cut at white space if possible, so that the time is linear in their length."""
_IES = re.compile(r"(?<=\w\w)ies?$")
_PLURAL = re.compile(r"(?:(?<=[cs]h|ss)|(?<=x))es?$|(?<=\w\w[^su])s$")
"""Plural endings. Like `_IES`, it also changes a singular such as "cache", so that it equals its plural."""
Item = dict[str, Any]


def ranked(items: list[Item], query: str, top_k: int) -> list[Item]:
    """Return the `top_k` best items that contain a query word, each with its `score`. Ties keep their order."""
    if not isinstance(query, str):
        raise UnsupportedType(
            f"search takes a string, not {type(query).__name__}; it does not compare vectors"
        )
    if not isinstance(top_k, int) or top_k < 0:
        raise BadValue(f"top_k must be a non-negative integer, not {top_k!r}")
    counted = [(item, words) for item in items if (words := Counter(_words_of(item)))]
    total = sum(words.total() for _, words in counted)
    document_frequency = {word: sum(word in words for _, words in counted) for word in _words(query)}
    idf = {
        word: math.log1p((len(counted) - n + 0.5) / (n + 0.5)) for word, n in document_frequency.items() if n
    }
    hits = []
    for item, words in counted:
        length_norm = K1 * (1 - B + B * words.total() * len(counted) / total)
        if score := sum(
            weight * words[word] * (K1 + 1) / (words[word] + length_norm) for word, weight in idf.items()
        ):
            hits.append(item | {"score": score})
    return sorted(hits, key=lambda item: -item["score"])[:top_k]


def _words(text: str) -> list[str]:
    normal = "".join(unicodedata.normalize("NFKC", piece) for piece in _PIECE.findall(text))
    words = _WORD.findall(normal.casefold())
    return [_PLURAL.sub("", _IES.sub("y", word)) if word[-1] in "es" else word for word in words]


def _words_of(item: Item) -> Iterator[str]:
    """The words of the title, and of the text or of the keys and values of JSON."""
    values = [item["title"], item["content"] if item["type"] == "json" else item["text"]]
    while values:
        value = values.pop()
        if isinstance(value, dict):
            values += [*value, *value.values()]
        elif isinstance(value, list):
            values += value
        elif value is not None:
            yield from _words(str(value))
