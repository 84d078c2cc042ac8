"""The Dockerfiles, the compose files and the chart: beside the package in a checkout, inside it in a wheel."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

PACKAGE = Path(__file__).parents[2]
FOLDERS = ("images", "compose", "k8s")
"""The top-level folders of a checkout from which the wheel has files. pyproject.toml lists these files."""

_ROOT = PACKAGE if (PACKAGE / "images" / "faults").is_dir() else PACKAGE.parent
IMAGES = _ROOT / "images"
COMPOSE = _ROOT / "compose"
CHART = _ROOT / "k8s" / "chart"


def source_files(directory: Path) -> list[Path]:
    """Return the files below a directory in a fixed order, without bytecode and hidden files.

    The package has the same files in a wheel as in a checkout: the folders and the stamp that the wheel adds are left
    out.
    """
    files = (file for file in directory.rglob("[!.]*") if file.parent.name != "__pycache__")
    if directory == PACKAGE:
        files = (file for file in files if file.relative_to(PACKAGE).parts[0] not in (*FOLDERS, "BUILD"))
    return sorted(filter(Path.is_file, files))


def fingerprint_of(directories: Iterable[Path]) -> str:
    """Return a hash of the `source_files` of some directories, which is the same wherever they are installed."""
    import hashlib  # short commands import this module

    digest = hashlib.sha256()
    for directory in directories:
        for file in source_files(directory):
            digest.update(os.fsencode(file.relative_to(directory)))
            digest.update(hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:16]
