"""Starts Node's isolated run under the kernel's guard for files, which Node cannot ask for itself.

Landlock refuses each change outside some directories, but tells nobody, and a native addon may swallow the error. So
this process also supervises the usual system calls through seccomp, and lists the files that they were refused.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from threading import Thread

from . import kernel

_NOT_DATA = re.compile(r"/proc/|/dev/(?!shm/)")


def main(report: str, *command: str) -> None:
    """Run a command that may write only beneath `LAILA_LAB_WRITABLE`, and append each refusal to `report`.

    Without a command, only test the kernel. Raises OSError if that lacks Landlock or seccomp.
    """
    directories = os.environ["LAILA_LAB_WRITABLE"].split("\n")
    prefixes = tuple(directory + os.sep for directory in directories)
    refused = os.open(report, os.O_WRONLY | os.O_APPEND)

    def may_change(path: Path, follows_link: bool) -> bool:
        if _NOT_DATA.match(str(path)):
            return True  # Landlock decides, because /dev/stdout would resolve to that of this process
        real = os.path.realpath(path) if follows_link else str(Path(os.path.realpath(path.parent), path.name))
        if (real + os.sep).startswith(prefixes):
            return True
        os.write(refused, os.fsencode(f"it changes the file {real}\n"))
        return False

    kernel.restrict_files(directories, allows_programs=True)
    supervisor = kernel.FileSupervisor(may_change)
    if command:
        # The command is a child, because Yama lets only an ancestor read a path from its memory.
        environment = {**os.environ, "LAILA_LAB_CONFINED": "1"}
        child = subprocess.Popen(command, env=environment, preexec_fn=kernel.end_with_parent)
        Thread(target=supervisor.run, daemon=True).start()
        sys.exit(child.wait())
