"""Where this laila was installed from, so that a CI job can install the same. Installers record it (PEP 610)."""

from __future__ import annotations

import json
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from laila.version import VERSION

WHEEL_NAME = f"laila_kit-{VERSION}-py3-none-any.whl"


@dataclass(frozen=True, slots=True)
class Repository:
    """A commit of a Git repository.

    Attributes:
        url: As pip takes it, with the commit. It has no login, and nothing that a shell, YAML or GitHub would expand.
        is_public: False if it is known that a CI job needs a login or a copy to reach it.
    """

    url: str
    is_public: bool


def wheel() -> Path | None:
    """Return the local wheel from which laila was installed, if it still exists."""
    url = urlsplit(_record().get("url", ""))
    file = Path(unquote(url.path))
    return file if url.scheme == "file" and file.name == WHEEL_NAME and file.is_file() else None


def repository() -> Repository | None:
    """Return the commit from which laila was installed, if it came from Git."""
    record = _record()
    origin = record.get("vcs_info", {})
    if origin.get("vcs") != "git":
        return None
    url = urlsplit(record["url"].removeprefix("git+"))
    login, _, host = url.netloc.rpartition("@")
    # Over HTTP a token may stand in the user's place, or in the query. SSH needs its user, which is no secret.
    user = login.partition(":")[0] if url.scheme == "ssh" else ""
    place = f"{user}@{host}" if user else host
    text = f"git+{url.scheme}://{_escaped(place + url.path)}@{_escaped(origin['commit_id'])}"
    if subdirectory := record.get("subdirectory"):
        text += f"#subdirectory={_escaped(subdirectory)}"
    return Repository(text, is_public=url.scheme in ("http", "https", "git") and not (login or url.query))


def _escaped(text: str) -> str:
    return quote(text, safe="/:@%+[]")


def _record() -> dict[str, Any]:
    try:
        text = metadata.distribution("laila-kit").read_text("direct_url.json")
    except metadata.PackageNotFoundError:
        return {}
    record: dict[str, Any] = json.loads(text or "{}")
    return record
