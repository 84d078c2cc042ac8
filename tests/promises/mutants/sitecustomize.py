"""Applies every mutant whose directory is on the path. Python itself would import only the first."""

import importlib
import sys
from pathlib import Path

for directory in map(Path, sys.path.copy()):
    if directory.parent == Path(__file__).parent:
        importlib.import_module(f"{directory.name}.sitecustomize")
