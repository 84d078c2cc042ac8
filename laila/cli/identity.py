"""`laila id`, and the identity with which commands connect to nodes."""

from __future__ import annotations

import argparse
import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from laila.cli.command import command, option
from laila.cli.output import print_result
from laila.errors import BadConfig

if TYPE_CHECKING:
    from laila.peering.policy import Policy

_MAX_ANSWER = 8 << 30
IDENTITY_OPTION = option(
    "--identity-dir DIR",
    "connect with the key that `laila id DIR` created, for nodes that allow only certain ids "
    "(or LAILA_IDENTITY_DIR; default: a new key)",
)


@command(
    "Print the node id of the key in a directory, for access rules and allow_nodes. The key is created if\n"
    "there is none. The directory is a node's state_dir, or the --identity-dir of commands. Only one\n"
    "process at a time can connect with a key.",
    "examples:\n  laila id /var/lib/laila-backup\n"
    "  laila backup create /backups/ --identity-dir /var/lib/laila-backup",
    option("DIRECTORY", "the directory of the key"),
    name="id",
    json='print {"id": "…"}',
)
def node_id(arguments: argparse.Namespace) -> None:
    from laila.system.identity import Identity

    identity = Identity.load_or_create(arguments.directory)
    print_result(arguments, {"id": identity.node_id}, identity.node_id)


def command_policy(arguments: argparse.Namespace) -> Policy:
    """Return the policy through which a command with `IDENTITY_OPTION` connects. Raises BadConfig."""
    from laila.peering.limits import Limits
    from laila.peering.policy import Policy
    from laila.system import buffers
    from laila.system.identity import KEY_FILE

    directory = arguments.identity_dir or os.environ.get("LAILA_IDENTITY_DIR") or None
    if directory and not os.access(Path(directory, KEY_FILE), os.R_OK):  # no rule would know a new key
        raise BadConfig(
            f"{directory} has no key that this user can read; create one with `laila id {shlex.quote(str(directory))}`"
        )
    # The default depends on the memory, which an answer in a temporary file does not take.
    limits = Limits(max_body=_MAX_ANSWER) if buffers.spills(_MAX_ANSWER) else Limits()
    return Policy(name=f"laila-cli-{os.getpid()}", identity_dir=directory, limits=limits)
