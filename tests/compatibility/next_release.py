"""Builds an imagined next release from this package. As a program, it writes the context of `tools/image next`."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from laila.system.files.shipped import PACKAGE
from laila.version import RELEASE, STAMP, VERSION

NEXT_VERSION = f"1!{VERSION}"
_LEVEL_CHECK = "self._header.level >= LEVEL and "
_DOCKERFILE = """
ARG BASE_IMAGE
FROM ${{BASE_IMAGE}}
USER 0
COPY patched /patched
RUN cd /opt/laila/lib/python3*/site-packages/laila && cp -r /patched/. . && \\
    python3 -m compileall -qf --invalidation-mode unchecked-hash {modules}
USER 10001:0
"""


def patched_files(*, ignores_level: bool = False) -> dict[str, str]:
    """Return the text of each file of the package that the next release changes."""
    texts = {STAMP.name: RELEASE}
    for change in tomllib.loads(Path(__file__).with_suffix(".toml").read_text())["change"]:
        text = texts.get(change["file"]) or (PACKAGE / change["file"]).read_text()
        assert text.count(change["old"]) == 1, (
            f"next_release.toml no longer fits the source: {change['what']}"
        )
        new = change["new"].replace(_LEVEL_CHECK, "") if ignores_level else change["new"]
        texts[change["file"]] = text.replace(change["old"], new)
    return texts


def build(directory: Path, *, ignores_level: bool = False) -> Path:
    """Write the package into a directory, and return that, for PYTHONPATH."""
    package = shutil.copytree(PACKAGE, directory / "laila", ignore=shutil.ignore_patterns("finder", "lab"))
    for name, text in patched_files(ignores_level=ignores_level).items():
        (package / name).write_text(text)
    return directory


def build_image() -> str:
    """Build the node image of the next release, and return its name."""
    command = [PACKAGE.parent / "tools/image", "next"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=900, check=True).stdout.strip()


def write_image_context(directory: Path) -> None:
    texts = patched_files()
    for name, text in texts.items():
        (directory / "patched" / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / "patched" / name).write_text(text)
    modules = " ".join(name for name in texts if name.endswith(".py"))
    (directory / "Dockerfile").write_text(_DOCKERFILE.format(modules=modules))


if __name__ == "__main__":
    write_image_context(Path(sys.argv[1]))
