"""Load the classes that topologies, commands and histories name as `FILE.py:CLASS`."""

from __future__ import annotations

import importlib.util
import sys
import zlib
from pathlib import Path
from types import ModuleType
from typing import Any

from laila.errors import BadConfig


def is_reference(text: str) -> bool:
    """Whether a string has the form `FILE.py:CLASS`."""
    file, _, name = text.rpartition(":")
    return file.endswith(".py") and name.isidentifier()


def load(reference: str, what: str, directory: Path = Path()) -> Any:
    """Import the file of `FILE.py:CLASS`, and return the class. Raises BadConfig, which calls it `what`.

    Like a script, the file can import the modules next to it.
    """
    file, _, name = reference.rpartition(":")
    try:
        return getattr(_import((directory / file).resolve()), name)
    except (Exception, SystemExit) as error:  # whatever the user's file raises
        raise BadConfig(f"cannot load the {what} {reference}: {type(error).__name__}: {error}") from error


def _import(path: Path) -> ModuleType:
    """Run a file, unless it has already run with the same contents."""
    name = f"_laila_user_{zlib.crc32(bytes(path) + path.read_bytes()):x}_{path.stem}"
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, path)
        if spec is None or spec.loader is None:
            raise ImportError("it is not a Python file")
        if str(path.parent) not in sys.path:
            sys.path.append(str(path.parent))
        sys.modules[name] = importlib.util.module_from_spec(spec)  # dataclasses look it up there
        try:
            spec.loader.exec_module(sys.modules[name])
        except BaseException:
            del sys.modules[name]
            raise
    return sys.modules[name]
