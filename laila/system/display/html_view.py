"""HTML output for notebooks. Every string is escaped, because peers control their names and error messages.

It sets no text or background color, so it works with both light and dark themes. Styles are inline, and the tables are
readable without them: a notebook that is not trusted loses its styles.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape

from laila.system.display.formatting import plain

_MAX_TEXT = 300
_LINE = "1px solid #8886"
_CELL = "text-align:left;padding:2px 14px 2px 0;background:none;border:none;"
_DOTS = {"up": "#2da44e", "done": "#2da44e", "pending": "#d29922", "lost": "#e5534b", "failed": "#e5534b"}
_STATES = ("state", "status")


def card(title: str, facts: Mapping[str, object], tables: Mapping[str, Sequence[Sequence[str]]]) -> str:
    """A box with a title, labelled facts, and tables. The first row of a table has its labels."""
    rows = [_label(label) + _value(label, value) for label, value in facts.items() if value is not None]
    parts = [f"<b>{_text(title)}</b>", _table(rows)]
    for name, (head, *body) in tables.items():
        if facts or not body:
            parts.append(f'<div style="margin-top:6px">{"" if body else "no "}{_text(name)}</div>')
        rows = ["".join(map(_value, head, row, strict=False)) for row in body]
        parts.append(_table(["".join(map(_label, head)), *rows] if body else []))
    style = f"display:inline-block;max-width:100%;overflow-x:auto;padding:6px 10px;border:{_LINE};border-radius:6px"
    return f'<div style="{style}">{"".join(parts)}</div>'


def progress_line(label: str, share: float, text: str) -> str:
    """Return a progress bar between two labels, filled to a fraction from 0 to 1."""
    bar = f'<progress value="{share:.3f}" style="width:16em;vertical-align:middle"></progress>'
    return f'<div style="white-space:pre-wrap">{_text(label)}  {bar}  {_text(text)}</div>'


def _table(rows: Sequence[str]) -> str:
    body = "".join(f'<tr style="background:none;color:inherit;border-top:{_LINE}">{row}</tr>' for row in rows)
    style = "border-collapse:collapse;margin:4px 0 0;color:inherit;table-layout:auto"
    return f'<table style="{style}">{body}</table>' if rows else ""


def _label(label: str) -> str:
    return f'<th style="{_CELL}font-weight:normal;opacity:.7">{_text(label)}</th>'


def _value(label: str, value: object) -> str:
    color = _DOTS.get(str(value)) if label in _STATES else None
    dot = f'<span style="color:{color}">&#9679;</span>&nbsp;' if color else ""
    return f'<td style="{_CELL}">{dot}{_text(value)}</td>'


def _text(value: object) -> str:
    text = str(value)
    ellipsis = "…" if len(text) > _MAX_TEXT else ""
    text = escape(plain(text[:_MAX_TEXT]) + ellipsis)
    # Notebooks read `$…$` and `\(…\)` as a formula, unless its characters are in different elements.
    return text.replace("$", "<span>$</span>").replace("\\", "<span>\\</span>")
