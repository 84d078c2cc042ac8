"""Shifts the wall clock of a node, through a small library that its programs preload and a file that the library reads.

`laila/lab/faults/clockshift.c` is compiled on this machine when a run needs it. It links against no other library, so
it loads alongside any C library on the same architecture. It affects programs that are dynamically linked, read the
time through the C library, and inherit its environment: the node, its children, and programs started on the node. It
does not affect file timestamps or waits for an absolute time (`sem_timedwait`), because those use the kernel's clock.
"""

from __future__ import annotations

import functools
import platform
import shutil
import struct
import tempfile
from importlib.resources import as_file, files
from pathlib import Path

from laila.errors import LabError
from laila.lab.drivers.run_registry import Run
from laila.lab.remote.supervisor import last_line, run_program
from laila.lab.topology import Topology

LIBRARY = "clockshift.so"
VARIABLE = "LAILA_LAB_CLOCK"
"""The environment variable that names the file with a node's clock shift."""
FACT = "clocks"
"""The key in the run's record that says why clocks cannot be shifted; its value is empty if they can."""
MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}
"""The supported architectures, and their names in container engines."""
_COMPILERS = ("cc", "gcc", "clang")
_FLAGS = ("-shared", "-fPIC", "-O2", "-ffreestanding", "-fno-stack-protector", "-nostdlib")
_SECOND = 1_000_000_000


def pack(seconds: float = 0.0, ppm: float = 0.0, since: float = 0.0) -> bytes:
    """Return the contents of the file that the library reads.

    Args:
        seconds: How far the clock is ahead.
        ppm: How much faster it runs, in parts per million.
        since: When the drift began, in seconds since the epoch on the unshifted clock.
    """
    return struct.pack("=qqq", round(seconds * _SECOND), round(ppm), round(since * _SECOND))


def unavailable_reason() -> str:
    """Say why the library cannot be built on this machine, and what to do; empty if it can."""
    system = platform.system()
    machine = platform.machine()
    if system != "Linux" or machine not in MACHINES:
        machines = " or ".join(MACHINES)
        return (
            f"the clock shift library can be built only on Linux on {machines}; this is {system} on {machine}"
        )
    if find_compiler() is None:
        return "there is no C compiler here to build the clock shift library; install gcc"
    return ""


def no_shift_reason(run: Run, topology: Topology) -> str:
    """Say why the clocks of this run's nodes cannot be shifted, and what to do; empty if they can."""
    if not topology.clocks:
        return "the nodes were started without the clock shift library: give the topology clocks = true"
    recorded = run.facts.get(FACT)
    return unavailable_reason() if recorded is None else str(recorded)


def enabled(run: Run) -> bool:
    """Whether this run's nodes are started with the library."""
    return run.facts.get(FACT) == ""


def environment(library: str, file: str) -> dict[str, str]:
    """Return the environment variables that preload the library. Both paths are as seen from the node."""
    return {"LD_PRELOAD": library, VARIABLE: file}


@functools.cache
def library() -> bytes:
    """Compile the library for this machine. Raises LabError."""
    if why := unavailable_reason():
        raise LabError(why)
    with (
        as_file(files("laila.lab").joinpath("faults", "clockshift.c")) as source,
        tempfile.TemporaryDirectory() as directory,
    ):
        target = Path(directory) / LIBRARY
        command = [str(find_compiler()), *_FLAGS, "-o", str(target), str(source)]
        result = run_program(command, 60)
        if result.returncode:
            last = last_line(result.stderr, "it printed nothing")
            raise LabError(f"{command[0]} could not build the clock shift library: {last}")
        return target.read_bytes()


def find_compiler() -> str | None:
    return next((path for name in _COMPILERS if (path := shutil.which(name))), None)
