"""How to build a container image from files of an installed package. `drivers/docker/images.py` does the building."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from laila.system.files.shipped import FOLDERS, PACKAGE

TAG = os.environ.get("LAILA_IMAGE_TAG") or "dev"
"""The tag of the images that the lab builds. Installations with different tags can share an engine."""


@dataclass(frozen=True, slots=True)
class ImageRecipe:
    """An image that the lab builds if the engine lacks it, or has one that was built from other sources."""

    name: str
    dockerfile: Path
    """The Dockerfile, which takes the build argument BASE_IMAGE, an image with Python."""
    sources: Sequence[Path]
    """The directories whose files determine the image."""
    write_context: Callable[[Path], Sequence[str]]
    """Fills an empty directory with the build context, and returns further options for `docker build`."""
    parent: ImageRecipe | None = None
    """An image from which this one copies files. It is built first, and both have the same base."""
    base_substitutes: Mapping[str, str] = field(default_factory=dict)
    """For the repository of a base, an image to use instead if the engine has it."""

    def fingerprint(self) -> str:
        """Return a hash of the sources, which is the same wherever they are installed."""
        digest = hashlib.sha256()
        for directory in self.sources:
            for file in source_files(directory):
                digest.update(os.fsencode(file.relative_to(directory)))
                digest.update(hashlib.sha256(file.read_bytes()).digest())
        return digest.hexdigest()[:16]


def source_files(directory: Path) -> list[Path]:
    """Return the files below a directory in a fixed order, without bytecode and hidden files.

    The package has the same files in a wheel as in a checkout: the folders that the wheel adds are left out.
    """
    files = (file for file in directory.rglob("[!.]*") if file.parent.name != "__pycache__")
    if directory == PACKAGE:
        files = (file for file in files if file.relative_to(PACKAGE).parts[0] not in FOLDERS)
    return sorted(filter(Path.is_file, files))
