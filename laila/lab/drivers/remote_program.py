"""Packs `laila.lab.remote` into a zip file that Python can run, for machines that do not have laila."""

from __future__ import annotations

import functools
import io
import zipfile
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from laila.errors import LabError
from laila.lab.remote.protocols import LIBRARIES

_PARENTS = ("laila", "laila/lab", "laila/system")
"""The parent packages of the packed modules. They are empty in the zip file, so that they import nothing."""


@functools.cache
def remote_program(*, relay: bool = False) -> bytes:
    """Return the zip file. With `relay` it has the relay's libraries too, and raises LabError if one is missing."""
    files = {f"{parent}/__init__.py": b"" for parent in _PARENTS}
    for name in ("laila.lab.remote", "laila.system.json_lines", *(LIBRARIES if relay else ())):
        files |= _sources(name)
    if relay:  # pamqp reads its version from there when it is imported
        files["pamqp.dist-info/METADATA"] = f"Name: pamqp\nVersion: {metadata.version('pamqp')}\n".encode()
    files["__main__.py"] = files["laila/lab/remote/__main__.py"]
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for path, source in files.items():
            archive.writestr(path, source)
    return buffer.getvalue()


def _sources(name: str) -> dict[str, bytes]:
    """Return the files of a module or a package, by their paths in the zip file."""
    if (spec := find_spec(name)) is None or spec.origin is None:
        raise LabError(f"the package {name} is missing; install 'laila-kit[lab]'")
    origin = Path(spec.origin)
    if spec.submodule_search_locations is None:
        files = [origin]
        root = origin.parents[name.count(".")]
    else:
        files = sorted(origin.parent.rglob("*.py"))
        root = origin.parents[name.count(".") + 1]
    return {str(file.relative_to(root)): file.read_bytes() for file in files}
