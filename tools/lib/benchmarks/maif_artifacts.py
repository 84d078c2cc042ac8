"""The public MAIF library, from the checkout given with `--maif`, through its simple interface (`maif_api.MAIF`).

It cannot append to a loaded artifact (saving would drop the loaded blocks). So, as its users must, `append` reads the
text blocks, adds them and the new one to a fresh artifact, and saves that. It never syncs, so a durable save is a save
followed by the two fsyncs that a user would add. Its verification checks only block signatures, content hashes, the
chain and the Merkle root.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .artifact_contender import ArtifactContender
from .bare_artifacts import sync

AGENT = "bench"


class PublicMaif(ArtifactContender):
    """Signs each file with a new key that the library generates."""

    def __init__(self) -> None:
        sys.path.insert(0, os.environ["BENCH_MAIF"])
        import maif_api

        self.library: Any = maif_api

    def save(self, path: Path, blocks: Sequence[bytes]) -> None:
        artifact = self.library.MAIF(AGENT)
        for data in blocks:
            artifact.add_binary(data)
        artifact.save(str(path))

    def save_durably(self, path: Path, text: str) -> None:
        self._save_texts(path, [text])

    def append(self, path: Path, text: str) -> None:
        before = self.library.load_maif(str(path)).texts if path.exists() else []
        self._save_texts(path, [*before, text])

    def verify(self, path: Path) -> None:
        if not self.library.load_maif(str(path)).verify():
            raise ValueError(f"{path} does not verify")

    def contents(self, path: Path) -> list[bytes]:
        from maif import MAIFDecoder

        return [block.data for block in MAIFDecoder(str(path)).get_blocks()]

    def _save_texts(self, path: Path, texts: list[str]) -> None:
        artifact = self.library.MAIF(AGENT)
        for text in texts:
            artifact.add_text(text)
        artifact.save(str(path))
        sync(path)
        sync(path.parent)
