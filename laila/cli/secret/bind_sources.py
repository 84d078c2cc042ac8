"""Finds the paths of this machine that a container of compose has mounted.

Docker Desktop reports the source of a bind mount as its virtual machine sees it. It often keeps the original in the
container's labels, which on WSL are the only way back from the hash that it reports.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Any

_PROJECT_DIRECTORY = "com.docker.compose.project.working_dir"
_TARGET_LABEL = re.compile(r"(desktop\.docker\.io/(?:binds|mounts)/\d+)/Target")
_SHARES = {"/host_mnt": "/", "/run/desktop/mnt/host": "/mnt"}
"""Where the virtual machine has the files of a Mac or of Linux, and of WSL, and where those have them themselves."""


def project_directory(container: Mapping[str, Any]) -> Path:
    """Return the folder of a container's project. `container` is an item of `docker inspect`."""
    return Path(container["Config"]["Labels"][_PROJECT_DIRECTORY]).resolve()


def bind_sources(container: Mapping[str, Any]) -> dict[PurePosixPath, Path]:
    """Return the source of each bind mount by its destination. One that is not on this machine stays as reported."""
    sources = {}
    for mount in container["Mounts"]:
        if mount["Type"] == "bind":
            existing = filter(Path.exists, _candidates(container, mount))
            sources[PurePosixPath(mount["Destination"])] = next(existing, Path(mount["Source"]))
    return sources


def _candidates(container: Mapping[str, Any], mount: Mapping[str, Any]) -> Iterator[Path]:
    labels = container["Config"]["Labels"]
    for label, value in labels.items():
        match = _TARGET_LABEL.fullmatch(label)
        if match and value == mount["Destination"] and (original := labels.get(f"{match[1]}/Source")):
            yield project_directory(container) / original
    reported = Path(mount["Source"])
    yield reported
    for share, root in _SHARES.items():
        if reported.is_relative_to(share):
            yield root / reported.relative_to(share)
