"""The modules of `laila.lab.remote` as files for machines that do not have laila."""

from __future__ import annotations

import functools
import io
import re
import zipfile
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path

from laila.errors import LabError
from laila.lab.remote.protocols import LIBRARIES

_FUTURE = "from __future__ import annotations\n"


@functools.cache
def script(name: str) -> str:
    """Return the source of a module, with the source of `json_lines` in the place of its import."""
    source = files("laila.lab.remote").joinpath(f"{name}.py").read_text("utf-8")
    server = files("laila.system").joinpath("json_lines.py").read_text("utf-8").partition(_FUTURE)[2]
    return re.sub(r"(?m)^from laila\.common\.json_lines import .*$", lambda _: server, source)


@functools.cache
def relay_archive() -> bytes:
    """Return the relay and its libraries as a zip file, for an agent that runs where laila is not installed."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in ("laila.lab.remote", *LIBRARIES):
            if (spec := find_spec(name)) is None or spec.origin is None:
                raise LabError(f"the package {name} is missing; install 'laila-kit[lab]'")
            package = Path(spec.origin).parent
            for file in package.rglob("*.py"):
                archive.writestr(str(file.relative_to(package.parent)), file.read_bytes())
    return buffer.getvalue()
