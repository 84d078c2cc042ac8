"""The commands with which setuptools writes `laila/BUILD` into a wheel or an sdist; see laila/version.py.

The stamp is that of the sources, unless LAILA_BUILD is set, as for a release. setuptools loads this file by its path,
without laila's requirements, so it imports nothing of the package.
"""

from __future__ import annotations

import os
import runpy
from pathlib import Path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist


def _write_stamp(root: str) -> None:
    version = runpy.run_path(str(Path(__file__).parents[1] / "version.py"))
    stamp = Path(root, "laila", version["STAMP"].name)
    stamp.unlink(missing_ok=True)  # in an sdist, it may be a hard link to the source
    stamp.write_text(f"{os.environ.get('LAILA_BUILD') or version['build']()}\n", encoding="ascii")


class BuildPy(build_py):  # type: ignore[misc]  # setuptools has no types
    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            _write_stamp(self.build_lib)


class Sdist(sdist):  # type: ignore[misc]  # setuptools has no types
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        _write_stamp(base_dir)
