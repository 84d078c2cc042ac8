"""The settings of the node on which a client program runs."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
from pathlib import Path

from laila.node import config as node_config
from laila.system.runtime.concurrency import wait_until

START_TIMEOUT = 60.0
"""Seconds that the entrypoint of a container may work before it starts the node."""
_PROGRAMS = ("laila", "laila.cli.main")


def inherit_settings() -> None:
    """Put the settings of this container's node into the environment, where the library looks for them.

    A program that is started in a container gets its variables, but neither the node's flags and configuration file,
    nor what an entrypoint has exported. Raises LabError if no node runs, and BadConfig.
    """
    (process, *_) = wait_until(
        node_processes,
        START_TIMEOUT,
        what="`laila node` to run here; if this is not a laila node, give it `application = true` in [[nodes]]",
    )
    variables = (item.partition("=") for item in _strings(process / "environ"))
    os.environ.update({name: value for name, _, value in variables if name.startswith("LAILA_")})
    with contextlib.suppress(PermissionError):  # the node cannot use relative paths there either
        os.chdir(process / "cwd")
    _export_flags(_strings(process / "cmdline"))
    config = node_config.load({}, os.environ)
    os.environ.update(
        LAILA_LISTEN=str(config.listen),
        LAILA_STATUS=str(config.status),
        LAILA_SECRET_FILE=str(config.secret_file),
        LAILA_ALSO_ACCEPT=",".join(map(str, config.also_accept)),
        LAILA_STATE_DIR=str(config.state_dir or ""),
    )


def node_processes() -> list[Path]:
    """Return the directories in /proc of this container's `laila node`, the newest process first.

    An init process has the node's arguments too, and containers may share their process namespace.
    """
    own_mounts = Path("/proc/self/ns/mnt").readlink()
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has exited, or belongs to another user
            pairs = itertools.pairwise(_strings(process / "cmdline"))
            is_node = any(Path(program).name in _PROGRAMS and command == "node" for program, command in pairs)
            if is_node and (process / "ns/mnt").readlink() == own_mounts:
                found.append(process)
    return sorted(found, key=lambda process: int(process.name), reverse=True)


def _export_flags(argv: list[str]) -> None:
    """Set the variable that corresponds to each flag of a node's command line."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--config")
    for key in node_config.KEYS:
        parser.add_argument(key.flag, action="append" if key.repeat else "store")
    flags, _ = parser.parse_known_args(argv[argv.index("node") + 1 :])
    if flags.config:
        os.environ[node_config.CONFIG_ENV] = flags.config
    for key in node_config.KEYS:
        if (value := getattr(flags, key.name)) is not None:
            os.environ[key.env] = key.joined(value)


def _strings(file: Path) -> list[str]:
    return os.fsdecode(file.read_bytes()).split("\0")
