"""Quotes names and strings for SQL."""

from __future__ import annotations


def quote_name(name: str, mark: str = '"') -> str:
    return mark + name.replace(mark, 2 * mark) + mark


def quote_text(text: str | None) -> str:
    return "NULL" if text is None else quote_name(text, "'")
