"""How to build a container image from files of an installed package. `drivers/docker/images.py` does the building."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from laila.system.files.shipped import fingerprint_of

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
        """Return a hash of the sources."""
        return fingerprint_of(self.sources)
