"""Assembles one self-contained page from a template and its parts in `page/`.

In a template, `<!-- name.js -->` and `<!-- name.css -->` stand for the files with those names, and `@@NAME@@` for a
piece of HTML. `@@DATA@@` is the page's data as JSON, and `@@SCRIPTS@@` its `script_hashes`.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Mapping
from importlib import resources
from typing import Any


def assemble_page(template: str, data: Mapping[str, Any], fills: Mapping[str, str] | None = None) -> str:
    """Return the page of a template, such as `report.html`. `fills` are HTML, so the caller must escape them."""
    pieces = {
        **(fills or {}),
        "SCRIPTS": script_hashes(template),
        "DATA": json.dumps(data, separators=(",", ":"), default=str).replace("<", "\\u003c"),
    }
    page = re.sub(r"@@([A-Z]+)@@", lambda mark: pieces[mark[1]], _with_parts(template))
    # A client's strings may contain lone surrogates.
    return page.encode("utf-8", "backslashreplace").decode("utf-8")


def script_hashes(template: str) -> str:
    """Return the `script-src` of a content security policy under which only the template's own scripts run."""
    scripts = re.findall(r"<script>(.*?)</script>", _with_parts(template), re.DOTALL)
    digests = [hashlib.sha256(script.encode()).digest() for script in scripts]
    return " ".join(f"'sha256-{base64.b64encode(digest).decode()}'" for digest in digests)


def _with_parts(template: str) -> str:
    return re.sub(r"<!-- ([a-z-]+\.(?:js|css)) -->", lambda mark: _read(mark[1]).strip(), _read(template))


def _read(name: str) -> str:
    return resources.files("laila.lab.report").joinpath("page", name).read_text(encoding="utf-8")
