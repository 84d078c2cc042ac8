"""Finds the Unix sockets in what services mount. They lead past the firewall, also through a read-only mount.

A socket in an overlay or in a copy of a directory leads nowhere, because its server listens on the original file. That
is what a service gets of the project's writable folders, in which it may well create sockets of its own.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from laila.lab.drivers.compose import exposure
from laila.lab.drivers.compose.file import Table


def in_project(table: Table, directory: str) -> Iterator[tuple[str, Path]]:
    """Yield each service with each socket in the folders of the project that it has a bind mount of."""
    project = Path(directory).resolve()
    found: dict[Path, list[Path]] = {}
    for name in table["services"]:
        for path in host_paths(table, name):
            if path.is_relative_to(project):
                if path not in found:  # services often share a large folder
                    found[path] = list(below(path))
                yield from ((name, socket) for socket in found[path])


def in_volumes(table: Table, directories: Mapping[str, str]) -> Iterator[tuple[str, Path]]:
    """Yield each service with each socket in those of its volumes whose directories are given."""
    for name in table["services"]:
        for _, source in exposure.mounts(table, name):
            if source is not None and source.volume in directories:
                top = Path(f"{directories[source.volume]}{source.path}")
                yield from ((name, socket) for socket in below(top))


def host_paths(table: Table, name: str) -> Iterator[Path]:
    """Yield the files and directories of the host that a service mounts."""
    for _, source in exposure.mounts(table, name):
        if source is not None and source.path is not None and not source.volume:
            yield Path(source.path)


def below(top: Path) -> Iterator[Path]:
    """Yield the sockets in a directory, at any depth."""
    directories = [] if top.parts[1:2] in (("proc",), ("sys",)) else [top]  # large, and without sockets
    while directories:
        # It may be a file, or only the engine may read it.
        with suppress(OSError), os.scandir(directories.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    if entry.name != ".git":  # only git talks to its file monitor
                        directories.append(Path(entry.path))
                elif not entry.is_file(follow_symlinks=False) and is_socket(Path(entry.path)):
                    yield Path(entry.path)


def is_socket(path: Path) -> bool:
    with suppress(OSError):
        return stat.S_ISSOCK(os.lstat(path).st_mode)
    return False
