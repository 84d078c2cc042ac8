"""Assembles one self-contained HTML page from a template and its parts.

In a template, `<!-- name.js -->`, `<!-- name.css -->` and `<!-- name.scripts -->` stand for the files with those names.
The last kind lists the scripts of a component. `@@NAME@@` stands for a piece of HTML: `@@DATA@@` is the page's data as
JSON, and `@@SCRIPTS@@` the `script-src` of a content security policy under which only the page's own scripts run.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

_COMMON_PARTS = Path(__file__).with_name("page")


def assemble_page(
    template: Path, data: Mapping[str, Any], fills: Mapping[str, str] | None = None, parts: Path | None = None
) -> str:
    """Return the page of a template. `fills` are HTML, so the caller must escape them.

    A part is looked for beside the template, in the directory `parts`, and among those that all pages share.
    """
    whole = _with_parts(template, [template.parent, *filter(None, [parts]), _COMMON_PARTS])
    pieces = {
        **(fills or {}),
        "SCRIPTS": _script_hashes(whole),
        "DATA": json.dumps(data, separators=(",", ":"), default=str).replace("<", "\\u003c"),
    }
    page = re.sub(r"@@([A-Z]+)@@", lambda mark: pieces[mark[1]], whole)
    # A client's strings may contain lone surrogates.
    return page.encode("utf-8", "backslashreplace").decode("utf-8")


def _script_hashes(page: str) -> str:
    scripts = re.findall(r"<script>(.*?)</script>", page, re.DOTALL)
    digests = [hashlib.sha256(script.encode()).digest() for script in scripts]
    return " ".join(f"'sha256-{base64.b64encode(digest).decode()}'" for digest in digests)


def _with_parts(file: Path, directories: Sequence[Path]) -> str:
    def part(mark: re.Match[str]) -> str:
        found = next(directory / mark[1] for directory in directories if (directory / mark[1]).exists())
        return _with_parts(found, directories).strip()

    return re.sub(r"<!-- ([a-z-]+\.(?:js|css|scripts)) -->", part, file.read_text(encoding="utf-8"))
