"""`laila id`, and the identity with which commands connect to nodes."""

from __future__ import annotations

import argparse
import math
import os
from typing import TYPE_CHECKING

from laila.cli.command import command, option
from laila.cli.output import print_result
from laila.system.own_name import process_name

if TYPE_CHECKING:
    from laila.client import Connection
    from laila.peering.policy import Policy
    from laila.trust.keyring import Keyring

IDENTITY_OPTION = option(
    "--identity-dir DIR",
    "connect with the key that `laila id DIR` created, for nodes that allow only certain ids "
    "(or LAILA_IDENTITY_DIR; default: a new key)",
)


@command(
    "Print the node id of the key in a directory, for access rules and allow_nodes. The key is created if\n"
    "there is none. The directory is a node's state_dir, or the --identity-dir of commands and\n"
    "applications, any number of which may use it at once.",
    "examples:\n  laila id /var/lib/laila-backup\n"
    "  laila backup create /backups/ --identity-dir /var/lib/laila-backup",
    option("DIRECTORY", "the directory of the key"),
    name="id",
    json='print {"id": "…"}',
)
def node_id(arguments: argparse.Namespace) -> None:
    from laila.trust.identity import Identity

    identity = Identity.load_or_create(arguments.directory)
    print_result(arguments, {"id": identity.node_id}, identity.node_id)


def command_policy(arguments: argparse.Namespace) -> Policy:
    """Return the policy through which a command with `IDENTITY_OPTION` connects. Raises BadConfig."""
    from laila.net.limits import client_limits
    from laila.peering.policy import Policy
    from laila.trust.identity import client_identity

    principal = client_identity(arguments.identity_dir)
    policy = Policy(name=process_name("cli"), limits=client_limits())
    policy.communication.act_for(principal)
    return policy


def optional_secret(arguments: argparse.Namespace) -> Keyring | None:
    """Return the secret of a command that can do without one, wherever it was given. Raises BadConfig."""
    from laila.connection.opening import embedded_keyring
    from laila.trust.keyring import cluster_keyring, command_keyring
    from laila.trust.secret import is_known

    if (keyring := embedded_keyring(_store_of(arguments))) is not None:
        return keyring
    # The images set the variable also for containers that get no secret, which `cluster_keyring` allows.
    has_variable = bool(os.environ.get("LAILA_SECRET_FILE"))
    if arguments.secret_file or (not has_variable and is_known(None)):
        return command_keyring(arguments.secret_file)
    return cluster_keyring()


def _store_of(arguments: argparse.Namespace) -> str:
    """Return the first --store of a command, or else the variable; "" if the command has no such option."""
    if not hasattr(arguments, "store"):
        return ""
    named = arguments.store or os.environ.get("LAILA_STORE", "").strip()
    return str(named[0] if isinstance(named, list) else named)


def command_connection(arguments: argparse.Namespace, address: str) -> Connection:
    """Return `laila.connect(address)` for a command with --secret-file, --identity-dir and --timeout."""
    from laila.client import connect
    from laila.connection.embedded.address import require_existing
    from laila.replication.addresses import is_node
    from laila.trust.keyring import command_keyring

    require_existing(address)  # in a new store, a command would report that a mistyped one is empty
    secret = command_keyring(arguments.secret_file) if is_node(address) else optional_secret(arguments)
    # A command shows its progress and its errors itself.
    return connect(
        address,
        secret=secret,
        identity_dir=arguments.identity_dir,
        timeout=arguments.timeout,
        slow_call=math.inf,
    )
