"""`laila secret`: generate, rotate and inspect the secret that the nodes of a cluster share."""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.cli.command import UsageError, command, group, option, path_argument, timeout_option
from laila.cli.identity import IDENTITY_OPTION, command_policy
from laila.cli.output import address_of, print_result
from laila.cli.secret.report import SecretReport, node_report
from laila.cli.storages import STORAGE_HELP, named_stores, names_pool, no_store, open_storage, store_option
from laila.errors import BadConfig, LailaError, StorageError
from laila.system.display.formatting import plain
from laila.system.files.paths import local_path
from laila.system.files.privacy import make_private
from laila.trust.keyring import Keyring, Role, command_keyring
from laila.trust.secret import new_secret

if TYPE_CHECKING:
    from laila.artifacts.trust import Renewed
    from laila.cli.secret.deployments import DeployedNodes, SecretCopy
    from laila.peering.policy import Policy

_ROTATE = """\
Replace the secret of a running cluster, without a restart or a failed call. There are three rounds:
everyone accepts the new secret too, then uses it, then drops the old one. A round ends when every node
has loaded it and has certified the signers of its artifacts, and every connected program has followed.

All nodes must be ready, or with --force a majority of each store. After an interruption or a timeout,
run the same command again to continue."""

_ROTATE_EXAMPLES = """\
examples:
  laila secret rotate --kubernetes laila --namespace laila
  laila secret rotate --kubernetes laila --store-command 'vault kv put secret/laila/cluster -'
  COMPOSE_FILE=compose/replicated.yaml laila secret rotate --compose
  laila secret rotate --ssh root@node1 root@node2 root@node3 --secret-file root@app:/etc/app/secret
  laila secret rotate --local 127.0.0.1:7480 127.0.0.1:7481 127.0.0.1:7482"""

_NEEDS = {
    "namespace": "kubernetes",
    "context": "kubernetes",
    "store_command": "kubernetes",
    "remote_laila": "ssh",
}


@command(
    "Print a new random secret of 256 bits. Nodes that know it trust each other.\n"
    "If the output is redirected to a file, only its owner can read that.",
    "examples:\n  laila secret new > secret\n  laila secret new | docker secret create laila_secret -",
    summary="print a new random secret",
    json='print {"secret": "…"}',
)
def new(arguments: argparse.Namespace) -> None:
    make_private(sys.stdout, "standard output")
    secret = new_secret()
    print_result(arguments, {"secret": secret}, secret)


@command(
    "Print a credential for applications, which use it in place of the secret. It can connect to the\n"
    "nodes and use their pools and stores, but cannot be a node or change the members.\n"
    "Only a rotation revokes it; `laila credential create` makes one for chosen applications instead.\n"
    "During a rotation there is one line for each secret.",
    "examples:\n  laila secret credential write --secret-file secret > credential\n"
    "  (umask 077; kubectl exec laila-0 -- laila secret credential read > credential)",
    option("ROLE", "only read, or read and write", choices=("read", "write"), metavar=None),
    option("--secret-file FILE", "the secret of the cluster (or LAILA_SECRET_FILE)"),
    summary="print the read-only or the read-write credential for all pools",
    json='print {"credentials": ["…"]}',
)
def credential(arguments: argparse.Namespace) -> None:
    from laila.trust import authorities

    role = Role[arguments.role.upper()]
    lines = [
        authorities.credential(secret, role) for secret in command_keyring(arguments.secret_file).secrets
    ]
    make_private(sys.stdout, "standard output")
    print_result(arguments, {"credentials": lines}, "\n".join(lines))


@command(
    "Keep artifacts and results trusted when the secret is rotated. Each signer that is trusted under one\n"
    "of the secrets is certified under all of them. Run this on the directories and pools of stores and\n"
    "agents that no node can write; nodes do it automatically for their replicas, pools and `volumes`.\n"
    "The certificates are kept in the store, and are not confidential.",
    "examples:\n  laila secret renew --store /shared --secret-file new --also-accept old\n"
    "  LAILA_SECRET_FILE=new LAILA_ALSO_ACCEPT=old laila secret renew --store /shared --store s3://bucket/jobs",
    store_option(f"may be repeated: a replica, a volume with several stores, {STORAGE_HELP}"),
    IDENTITY_OPTION,
    option("--secret-file FILE", "the secret of the cluster (or LAILA_SECRET_FILE)"),
    option("--also-accept FILE[,FILE…]", "additional secrets, such as the old one (or LAILA_ALSO_ACCEPT)"),
    summary="keep artifacts signed under an old secret trusted under the new one",
    json="print one JSON object per directory or address",
)
def renew(arguments: argparse.Namespace) -> None:
    from dataclasses import asdict

    from laila.node.renewal import renew_directories
    from laila.stores.shared.certificate_file import store_directories

    secrets = command_keyring(arguments.secret_file, arguments.also_accept).secrets
    if len(secrets) == 1:
        raise BadConfig(
            "only one secret is known, so there is nothing to renew; pass the old one with --also-accept"
        )
    named = named_stores(arguments)
    addresses = list(filter(names_pool, named))
    directories = [Path(item) for item in named if item not in addresses]
    if missing := next((item for item in directories if not item.is_dir()), None):
        raise BadConfig(f"{missing} is not a directory; specify the directory that contains the artifacts")
    errors: list[Exception] = []
    # A store reads only its own certificates, not those of the volume above it.
    stores = [
        store
        for directory in directories
        for store in list(store_directories(directory, errors.append)) or [directory]
    ]
    for store, renewal in renew_directories(stores, secrets, errors.append).items():
        print_result(arguments, {"directory": str(store), **asdict(renewal)}, f"{store}: {renewal}")
    for address in addresses:
        try:
            with command_policy(arguments) as policy:
                location, renewal = _renew_at(address, secrets, policy)
        except LailaError as error:
            errors.append(error)
        else:
            print_result(arguments, {"address": location, **asdict(renewal)}, f"{location}: {renewal}")
    if errors:
        raise StorageError(f"not everything was renewed: {'; '.join(map(str, errors))}")


def _renew_at(address: str, secrets: Sequence[str], policy: Policy) -> tuple[str, Renewed]:
    """Renew a node's replica or a pool. Return its location, which has no password, and the result."""
    from laila.agents.on_pool import CONTENT_SPACES
    from laila.connection.opening import open_table
    from laila.node.renewal import TableRenewal, renew_replicas
    from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_node
    from laila.replication.served_names import pools_at

    if is_node(address):
        nodes = NodesAddress.parse(address, DEFAULT_POOL)
        if nodes.name not in pools_at(nodes, Keyring(secrets), policy.communication):
            return str(nodes), renew_replicas(nodes.members(), secrets, policy)
    with (
        open_storage(address) as storage,
        open_table(storage, Keyring(secrets), policy, create=False) as table,
    ):
        if not table.is_in_use(CONTENT_SPACES):
            raise no_store(table.location)
        return table.location, TableRenewal(table).renew(secrets)


def _deployment_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_mutually_exclusive_group(required=True).add_argument
    add(
        "--kubernetes", metavar="STATEFULSET", help="the nodes are the pods of this StatefulSet; uses kubectl"
    )
    add("--compose", action="store_true", help="the nodes are in the project that `docker compose` selects")
    add("--ssh", metavar="HOST", nargs="+", help="the nodes run on these hosts, given as for ssh")
    add("--local", metavar="HOST:PORT", nargs="+", help="the nodes run here, with these status ports")


@command(
    _ROTATE,
    _ROTATE_EXAMPLES,
    _deployment_options,
    option("--namespace NAME", "the namespace of the StatefulSet (default: that of the context)"),
    option("--context NAME", "the kubectl context (default: the current one)"),
    option(
        "--store-command COMMAND",
        'for a Secret that is copied from a secret store: a shell command that reads {"secret": …, "also-accept": …} '
        "on stdin and writes it to the store",
    ),
    option("--remote-laila COMMAND", "how to run laila on the hosts (default: from PATH or /opt/laila/bin)"),
    option(
        "--secret-file [HOST:]FILE",
        "another copy of the secret or of a credential to change, such as a program's; may be repeated",
        action="append",
        default=[],
    ),
    option(
        "--save-old FILE",
        "where to keep the old secret for earlier backups, or /dev/null (default: in ~/.local/state/laila/old-secrets)",
        type=lambda text: Path(path_argument(text)),
    ),
    option("--min-round SECONDS=0", "the least time between two rounds, for programs that are not connected"),
    timeout_option(300.0, "time to wait in each round"),
    option(
        "--force",
        "continue without the nodes that are down, and after the timeout without the programs and volumes that have "
        "not followed; "
        "artifacts on such a volume are unreadable until `laila secret renew` is run on it",
    ),
    summary="replace the secret of a running cluster",
)
def rotate(arguments: argparse.Namespace) -> None:
    from laila.cli.secret.rotation import SecretRotation

    for name, needed in _NEEDS.items():
        if getattr(arguments, name) and not getattr(arguments, needed):
            raise UsageError(f"--{name.replace('_', '-')} works only with --{needed}")
    if not 0 <= arguments.min_round < math.inf:
        raise UsageError("--min-round must be a number of seconds, 0 or more")
    rotation = SecretRotation(
        _deployment(arguments),
        other_copies=list(map(_copy, arguments.secret_file)),
        save_old=arguments.save_old,
        timeout=arguments.timeout,
        min_round=arguments.min_round,
        force=arguments.force,
        progress=lambda line: None if arguments.json else print(plain(line), file=sys.stderr, flush=True),
        warn=lambda text: print(
            f"warning: a volume is not certified. {plain(text)}", file=sys.stderr, flush=True
        ),
    )
    result = rotation.run()
    print_result(arguments, result, "\n".join(map(plain, _rotation_lines(result))))


def _deployment(arguments: argparse.Namespace) -> DeployedNodes:
    from laila.cli.secret import deployments

    if arguments.compose:
        return deployments.ComposeDeployment()
    if arguments.ssh:
        return deployments.SshDeployment(arguments.ssh, arguments.remote_laila)
    if arguments.local:
        return deployments.LocalDeployment(arguments.local)
    options = (
        f"--{name}={value}" for name in ("namespace", "context") if (value := getattr(arguments, name))
    )
    kubectl = deployments.KubectlCommand(tuple(options))
    return deployments.KubernetesDeployment(kubectl, arguments.kubernetes, arguments.store_command)


def _copy(text: str) -> SecretCopy:
    from laila.cli.secret.deployments import LocalSecretFile, RemoteSecretFile

    host, colon, path = text.partition(":")
    if path.startswith("//"):  # with one slash, it is a file on a host
        local_path(text, "--secret-file")
    return (
        RemoteSecretFile(host, path) if colon and "/" not in host else LocalSecretFile(Path(text).resolve())
    )


def _rotation_lines(result: dict[str, Any]) -> Iterator[str]:
    yield from (f"skipped: {reason}" for reason in result["skipped"])
    yield f"rotated the secret of {', '.join(result['nodes'])} in {result['seconds']:g} s"
    yield f"the new secret is in {', '.join(result['written'])}; back it up"
    if result["down"]:
        yield f"NOT confirmed on {', '.join(result['down'])}: if its secret file is not named above, replace that file"
        yield "  until then such a node cannot rejoin, and accepts the old secret whenever it runs"
    if result["credentials"]:
        yield f"the new credentials are in {', '.join(result['credentials'])}"
    yield "any other copy of a credential is now refused; `laila credential list` has the named ones, and"
    yield "  `laila credential show NAME` prints a new copy"
    yield f"the old secret, under which earlier backups are signed, was written to {result['old_secret_file']}"
    yield "to restore such a backup, pass --trust and its signer; this command, on this machine, confirms the signer:"
    yield f"  laila backup verify BACKUP --also-accept {result['old_secret_file']}"
    if result["repair"]:
        yield "the skipped stores are UNREADABLE until a user who can write there runs this with the new secret:"
        yield f"  {result['repair']}"


@command(
    "Show which secrets a node has loaded, as fingerprints, and what a rotation is waiting for there.\n"
    "Run it on the node's machine, as a user who may read its secret.",
    "examples:\n  laila secret status\n  kubectl exec laila-0 -- laila secret status --json",
    option("--status HOST:PORT", "the node's status port (default: LAILA_STATUS, or 127.0.0.1:7480)"),
    timeout_option(10.0),
    summary="show which secrets a node has loaded",
)
def status(arguments: argparse.Namespace) -> None:
    address = address_of("status", arguments.status, ["LAILA_STATUS"], "127.0.0.1:7480")
    report = node_report(address, arguments.timeout)
    print_result(arguments, report, "\n".join(map(plain, _status_lines(report))))


def _status_lines(report: SecretReport) -> Iterator[str]:
    files = ", ".join(report["files"])
    if report["fingerprints"]:
        yield f"{report['name']} uses {', and also accepts '.join(report['fingerprints'])}, from {files}"
    else:
        yield f"{report['name']} is not known to have loaded the current content of {files}"
    if not report["certified"]:
        yield "it is certifying signers"
    yield from (f"{peer} has not followed" for peer in report["behind"])
    yield from (f"error: {error}" for error in (report["error"], *report["volume_errors"].values()) if error)


GROUP = group(
    "secret",
    "Generate or rotate the secret that all nodes of a cluster share, and derive credentials from it.",
    "examples:\n  laila secret new > secret\n"
    "  laila secret credential write --secret-file secret > credential\n"
    "  laila secret rotate --kubernetes laila --namespace laila",
    [new, credential, rotate, status, renew],
)
