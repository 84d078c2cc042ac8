"""Records what this version writes and offers, in golden/VERSION: `python -m tests.compatibility.golden_files`.

The files of a version that the changelog has dated never change again.
"""

from __future__ import annotations

import gzip
import io
import re
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from pathlib import Path

from laila.version import VERSION
from tests.compatibility import messages, schema, stored_data, surface

GOLDEN = Path(__file__).with_name("golden")
CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"


def text_of(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in sorted(set(lines)))


def message_lines() -> list[str]:
    return [f"{sample.name}: {sample.data.hex()}" for sample in messages.samples()]


def extract(release: Path, directory: Path) -> Path:
    """Unpack the stored data of a release."""
    with tarfile.open(release / "data.tar.gz") as archive:
        archive.extraction_filter = lambda member, path: member  # it is our own, and the modes matter
        archive.extractall(directory)  # noqa: S202
    return directory


def record() -> None:
    if re.search(rf"^## {re.escape(VERSION)} \(\d", CHANGELOG.read_text(), re.MULTILINE):
        sys.exit(
            f"{VERSION} is released, so its files stay; raise VERSION first, and add it to the changelog"
        )
    target = GOLDEN / VERSION
    target.mkdir(parents=True, exist_ok=True)
    root = Path(tempfile.gettempdir(), "laila-golden")  # a replica records its path, so it is a neutral one
    root.mkdir()
    try:
        stored_data.write(root)
        formats = text_of(stored_data.outline(root))
        if not (target / "formats.txt").exists() or (target / "formats.txt").read_text() != formats:
            _pack(root, target / "data.tar.gz")
        (target / "formats.txt").write_text(formats)
        (target / "messages.txt").write_text(text_of(message_lines()))
        (target / "schema.txt").write_text(text_of(schema.lines()))
        (target / "surface.txt").write_text(text_of(surface.declared()))
        (target / "outputs.txt").write_text(text_of(surface.observed(root)))
    finally:
        shutil.rmtree(root)


def _pack(root: Path, file: Path) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return member

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(root, ".", filter=anonymous)
    file.write_bytes(gzip.compress(packed.getvalue(), mtime=0))


if __name__ == "__main__":
    record()
