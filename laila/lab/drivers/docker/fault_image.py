"""The recipe of the fault image: Python and iptables.

Debian's package of iptables is preferred, because scanners recognize it. But a base may have no package manager that
works. As a fallback, the context includes this machine's iptables, which a Docker engine on Linux depends on. With its
own loader and libraries it runs on any base.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from laila.lab.remote import supervisor
from laila.lab.remote.fault_agent.system import find_program
from laila.lab.topology.image_recipe import TAG, ImageRecipe
from laila.system.files.shipped import IMAGES

_FOLDER = IMAGES / "faults"


def _write_context(context: Path) -> Sequence[str]:
    shutil.copy(_FOLDER / "install-iptables.sh", context)
    (context / "host").mkdir()
    _copy_host_iptables(context / "host")
    return ()


def _copy_host_iptables(target: Path) -> None:
    """Copy the program, its extensions, their libraries and the loader, if this machine has them."""
    program = find_program("iptables", "iptables-nft", "iptables-legacy")
    ldd = find_program("ldd")
    if not program or not ldd:
        return

    def libraries_of(*files: Path) -> set[Path]:
        listing = supervisor.run_program([ldd, *map(str, files)], 120).stdout
        return set(map(Path, re.findall(r"(/\S+) \(0x", listing)))

    directories = {library.parent / "xtables" for library in libraries_of(Path(program))}
    extensions = [extension for directory in directories for extension in directory.glob("*.so")]
    shutil.copy(program, target / "xtables-multi")
    for file in (*extensions, *libraries_of(Path(program), *extensions)):
        shutil.copy(file, target / ("loader" if file.name.startswith("ld-") else file.name))


FAULTS = ImageRecipe(f"laila-faults:{TAG}", _FOLDER / "Dockerfile", [_FOLDER], _write_context)
