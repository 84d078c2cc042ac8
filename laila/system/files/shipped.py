"""The Dockerfiles, the compose files and the chart: beside the package in a checkout, inside it in a wheel."""

from __future__ import annotations

from pathlib import Path

PACKAGE = Path(__file__).parents[2]
FOLDERS = ("images", "compose", "k8s")
"""The top-level folders of a checkout from which the wheel has files. pyproject.toml lists these files."""

_ROOT = PACKAGE if (PACKAGE / "images" / "faults").is_dir() else PACKAGE.parent
IMAGES = _ROOT / "images"
COMPOSE = _ROOT / "compose"
CHART = _ROOT / "k8s" / "chart"
