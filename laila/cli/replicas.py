"""`laila replicas`: inspect, verify and recover a store, and change its members."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from laila.artifacts import TrustSet, default_identity
from laila.cli.application_hints import application_hint, naming_applications, report_hint
from laila.cli.command import Command, Option, Run, command, group, option, timeout_option, trust_options
from laila.cli.identity import IDENTITY_OPTION, command_policy
from laila.cli.output import print_result, trust_set
from laila.cli.replica_table import (
    comparison_lines,
    member_lines,
    scrub_lines,
    status_lines,
    verify_lines,
    version_lines,
)
from laila.cli.storages import REPLICAS, named_store, named_stores, names_pool, store_option, values_on_disk
from laila.connection.embedded.address import EmbeddedAddress, is_embedded
from laila.connection.retries import MAX_OUTAGE
from laila.coordination.application_table import table_of
from laila.coordination.table import Table
from laila.errors import (
    BadConfig,
    ConditionFailed,
    Corrupt,
    MembershipBusy,
    NotFound,
    UnknownService,
    UpgradeRequired,
)
from laila.replication.addresses import (
    DEFAULT_STORE,
    NodesAddress,
    address_of,
    is_node,
    joined_address,
    listed_replicas,
)
from laila.replication.admin import Admin
from laila.replication.client import Client
from laila.replication.opening import await_store, open_client, refuse_pools, refusing_pools
from laila.replication.raft.messages import Membership
from laila.replication.replica_table import ReplicaTable
from laila.replication.served_names import opening_application
from laila.servers.store_argument import StoreArgument
from laila.stores.replicated.store import ApplicationStore, ReplicatedStore
from laila.system.display.formatting import plain
from laila.system.files.durable_files import reported
from laila.system.units import size
from laila.trust.keyring import Keyring, command_keyring
from laila.trust.secret import is_known
lazy from laila.replication.storage.directory import Directory

_REPLICA_HELP = """
Name the replicas with --store or in LAILA_STORE: laila://HOST:PORT,HOST:PORT,…/STORE for those that nodes
serve, or directories, separated by commas. Nodes need the secret from --secret-file, LAILA_SECRET_FILE or
/run/secrets/laila_secret. A subset is enough, because the others are found through the store's membership.
"""
_TRUST_HELP = """
Trusted signers are the keys given with --trust and those certified under the cluster's secret.
Without either, only the key of this node or user is trusted.
"""
_CODES = """
exit codes: 0 {0};
1 {1};
2 too few replicas are reachable, or the arguments are invalid."""

_EXAMPLES = """\
examples:
  laila replicas status --store /data/primary,/data/backup1,/data/backup2
  export LAILA_STORE=laila://node2:7400,node3:7400/store
  laila replicas verify important-data
  laila replicas scrub --rate 10MB/s
  laila replicas members add laila://node4:7400/store"""


def _action(
    summary: str, description: str, codes: tuple[str, str], examples: str, *own: Option
) -> Callable[[Run], Command]:
    """Declare an action that opens the store. `codes`: the meanings of the exit codes 0 and 1."""
    return command(
        description + "\n" + _REPLICA_HELP + _TRUST_HELP + _CODES.format(*codes),
        examples,
        store_option("the replicas, as described above; may be repeated"),
        *trust_options("file that contains the nodes' secret"),
        IDENTITY_OPTION,
        timeout_option(None, "seconds without progress after which a request fails (default: 30)"),
        *own,
        summary=summary,
        failures=(NotFound, MembershipBusy, ConditionFailed, Corrupt, UpgradeRequired),
    )


# -- actions ---------------------------------------------------------------------------------------------


@_action(
    "show the state of each replica, and whether there is a quorum",
    "Show each replica's state, which one leads, and how far the others are behind.\n"
    "Each node is also asked whether it can reach the others.",
    ("all replicas are ok", "a quorum answers, but a replica is not ok, or a node cannot reach another"),
    "examples:\n  laila replicas status --store /data/primary,/data/backup1,/data/backup2\n"
    "  laila replicas status --store laila://node1:7400/store --secret-file secret --json",
)
def status(arguments: argparse.Namespace) -> int:
    with open_replicas(arguments, quorum=False) as store:
        try:
            store_status = Admin(store.client).status(*filter(None, [arguments.timeout]))
        except UnknownService as error:
            refuse_pools(store.client)
            raise BadConfig(f"the store's name in the address is wrong: {error}") from error
        if not store_status["quorum"]:
            refuse_pools(store.client)
    print_result(arguments, store_status, status_lines)
    return 2 if not store_status["quorum"] else 0 if store_status["ok"] else 1


@_action(
    "check that all replicas hold the same data",
    "Without names, the replicas compare the hashes of their tables at one revision, and read no content. With names,\n"
    "every replica reads and verifies those artifacts. `laila replicas scrub` reads everything, and repairs it.",
    ("all agree", "a replica differs, is damaged or is unreachable"),
    "examples:\n  laila replicas verify\n  laila replicas verify important-data --json",
    option("[NAME...]", "the artifacts to read and verify", dest="names"),
)
def verify(arguments: argparse.Namespace) -> int:
    with open_replicas(arguments) as store:
        if not arguments.names:
            comparison = Admin(store.client).compare()
            print_result(arguments, comparison, comparison_lines)
            return 0 if comparison["ok"] else 1
        with store.open_artifacts() as artifacts:
            verdicts = {name: artifacts.verify_replicas(name) for name in arguments.names}
        if not any(replica["exists"] for replicas in verdicts.values() for replica in replicas.values()):
            report_hint(arguments, application_hint(store.table))
    ok = not any(replica["error"] for replicas in verdicts.values() for replica in replicas.values())
    print_result(arguments, {"ok": ok, "names": verdicts}, lambda _: verify_lines(verdicts))
    return 0 if ok else 1


@_action(
    "continue with the replicas that are left after a majority lost its data",
    "When a majority of the replicas have lost their data, the store stops: the others may lack acknowledged writes.\n"
    "This continues from the replica with the latest log, and rebuilds the others from it. Writes that only the lost\n"
    "ones had are gone, so first put back any disk that still exists. Every member must answer, with its data or\n"
    "empty, or be named with --lost.\n"
    "If the store has a quorum, only its revision is raised. Do that after rolling all disks back to snapshots, so\n"
    "that running programs accept the older state, and no version is issued twice.",
    ("the store has a quorum", "there is no store"),
    "examples:\n  laila replicas recover\n  laila replicas recover --lost laila://node3:7400/store",
    option("--lost WHERE", "a member that will never return; may be repeated", action="append", default=[]),
)
def recover(arguments: argparse.Namespace) -> None:
    lost = _members(arguments.lost, "--lost")
    with open_replicas(arguments, quorum=False) as store:
        result = Admin(store.client).recover(lost=lost, progress=_progress)
    lines = ["the store has a quorum, so nothing was rebuilt; its revision was raised"]
    if result["survivor"]:
        lines = [
            f"the store continues from {plain(result['survivor'])}, which had reached revision {result['revision']}",
            "later writes that only the lost replicas had are gone",
            *(
                f"{plain(address)} is rebuilt from it; its earlier data is in quarantine"
                for address in result["rebuilt"]
            ),
        ]
    print_result(arguments, result, "\n".join(lines))


@_action(
    "verify all stored data, and repair what is damaged",
    "Make every replica read and verify all of its data. Damaged values are fetched from the other replicas, and\n"
    "damaged files are quarantined. A replica whose table is damaged is rebuilt.",
    ("nothing was damaged", "something was damaged; the output says whether it was repaired"),
    "examples:\n  laila replicas scrub\n  laila replicas scrub --store /data/primary --rate 50MB/s",
    option("--rate SIZE/s", "limit the read rate, for example 10MB/s"),
)
def scrub(arguments: argparse.Namespace) -> int:
    rate = _rate(arguments.rate)
    with open_replicas(arguments) as store:
        report = Admin(store.client).scrub(rate=rate, progress=_progress)
    print_result(arguments, report, scrub_lines)
    return 0 if report["ok"] else 1


@_action(
    "show the versions of a name",
    "Show the versions of a name that can be loaded, oldest first.",
    ("printed", "no replica knows the name"),
    "examples:\n  laila replicas history important-data",
    option("NAME", "the artifact's name"),
)
def history(arguments: argparse.Namespace) -> None:
    with (
        open_replicas(arguments) as store,
        store.open_artifacts() as artifacts,
        naming_applications(store.table),
    ):
        versions = artifacts.history(arguments.name)
    rows = [
        {"version": version.sequence, "at": version.at, "root": version.root, "parent": version.parent}
        for version in versions
    ]
    print_result(arguments, {"name": arguments.name, "versions": rows}, lambda _: version_lines(rows))


@_action(
    "show or change the replicas that belong to the store",
    "Show which replicas belong to the store, or change that. A new replica counts towards a quorum once it has\n"
    "caught up. A member that only got a new disk needs no command. After an interruption, run the command again.\n"
    "`set` also records the addresses of members that have moved.",
    ("done", "another change is in progress"),
    "examples:\n  laila replicas members\n  laila replicas members add /mnt/disk4\n"
    "  laila replicas members remove laila://node3:7400/store\n"
    "  laila replicas members set laila://node1:7400,node2:7400,node4:7400/store",
    option(
        "[CHANGE...]",
        "the change to make; without one, the members are shown",
        metavar="set WHERE... | add WHERE | remove WHERE",
    ),
)
def members(arguments: argparse.Namespace) -> None:
    change = _change(arguments.change)
    with open_replicas(arguments, quorum=arguments.change[:1] != ["set"]) as store:
        membership = change(Admin(store.client))
        listing = {
            "store": store.client.transport.store,
            "members": [member._asdict() for member in membership],
        }
    print_result(arguments, listing, member_lines)


@_action(
    "let the store use the formats of its members' release; this ends the time for a rollback",
    "Raise the store's compatibility level to that of its members' release, once all of them run it. Until then the\n"
    "store uses only the log entries and formats of the earlier release, so its members can be rolled back.\n"
    "Afterwards they cannot: the earlier release refuses their data. It is safe to repeat the command.\n"
    "Every member must answer. If the replicas are directories, upgrade every program that opens them first.",
    ("the store has the level of its members", "a member still runs an earlier release"),
    "examples:\n  laila replicas status\n  laila replicas finish-upgrade",
)
def finish_upgrade(arguments: argparse.Namespace) -> None:
    with open_replicas(arguments) as store:
        before, level = Admin(store.client).finish_upgrade()
    line = f"the store has the compatibility level {level} already; there was nothing to finish"
    if level > before:
        line = f"the upgrade is finished: the store's compatibility level has risen from {before} to {level}"
    print_result(arguments, {"previous_level": before, "level": level}, line)


def _progress(line: str) -> None:
    if sys.stderr.isatty():
        print(plain(line), file=sys.stderr, flush=True)


def _change(args: list[str]) -> Callable[[Admin], Membership]:
    """Return the change of the members that the arguments ask for. Raises BadConfig."""
    match args:
        case []:
            return Admin.members
        case ["set", _, *_]:
            return partial(
                Admin.set_members,
                locations=_members(args[1:], "members"),
                progress=_progress,
            )
        case ["add", where]:
            _members([where], "members")  # refuses a node without a port
            return partial(Admin.add_member, location=address_of(where), progress=_progress)
        case ["remove", where]:
            return partial(Admin.remove_member, location=where, progress=_progress)
    raise BadConfig(
        f"members {' '.join(args)!r} is not a valid change; expected add WHERE, remove WHERE or set WHERE..."
    )


# -- opening ---------------------------------------------------------------------------------------------


class OpenedReplicas(NamedTuple):
    """A replicated store, and what a command knows of its cluster."""

    client: Client
    trust: TrustSet
    secret: Keyring | None
    application: str
    open_artifacts: Callable[..., ReplicatedStore]
    address: str

    @property
    def table(self) -> Table:
        """The rows of the application, or of the whole store."""
        whole = ReplicaTable(lambda: self.client)
        whole.argument = StoreArgument(self.address)
        return table_of(whole, self.application)


@contextlib.contextmanager
def open_replicas(
    arguments: argparse.Namespace, *, quorum: bool = True, restoring: bool = False, create: bool = False
) -> Iterator[OpenedReplicas]:
    """Open the store for the block, and wait for its `quorum`. With `create`, blank replicas get a store."""
    if any(map(is_embedded, named_stores(arguments))):
        with _open_embedded(arguments) as opened:
            yield opened
        return
    named = _split_directories(named_stores(arguments))
    members = _members(named, "--store")
    application = listed_replicas(named)[1]
    trust, secret = credentials(arguments, members, restoring=restoring)
    with values_on_disk(), command_policy(arguments) as policy:
        client = open_client(members, secret=secret, policy=policy, timeout=arguments.timeout, create=create)
        # Only an address tells a store its application.
        open_artifacts = partial(
            ReplicatedStore,
            named if application else client,
            trust=trust,
            secret=secret,
            policy=policy,
            timeout=arguments.timeout,
        )
        with contextlib.closing(client.transport), opening_application(application), refusing_pools(client):
            if quorum:
                await_store(client, create=create, restoring=restoring)
            yield OpenedReplicas(client, trust, secret, application, open_artifacts, joined_address(members))


@contextlib.contextmanager
def _open_embedded(arguments: argparse.Namespace) -> Iterator[OpenedReplicas]:
    """Open the one replica of an embedded store. It has its own secret, so --secret-file plays no part."""
    from laila.connection.embedded.directory import StoreDirectory
    from laila.connection.embedded.pool import EmbeddedPool

    address = EmbeddedAddress.parse(named_store(arguments))
    timeout = MAX_OUTAGE if arguments.timeout is None else arguments.timeout
    with values_on_disk(), EmbeddedPool(StoreDirectory(address.root), timeout) as pool:
        client = pool.backend.client
        trust = (trust_set(arguments, pool.keyring) or TrustSet()).with_keys(default_identity())
        open_artifacts = partial(
            ApplicationStore,
            client,
            address.application,
            trust=trust,
            secret=pool.keyring,
            timeout=arguments.timeout,
        )
        yield OpenedReplicas(
            client, trust, pool.keyring, address.application, open_artifacts, str(address.root)
        )


def credentials(
    arguments: argparse.Namespace, locations: Collection[str], *, restoring: bool
) -> tuple[TrustSet, Keyring | None]:
    """Return whom a command trusts, and its secret, which it must have if one of the locations is a node."""
    named = arguments.secret_file
    secret = command_keyring(named) if any(map(is_node, locations)) or is_known(named) else None
    trust = (trust_set(arguments, secret) if arguments.trust else None) or TrustSet.default(secret=secret)
    if restoring:  # this process signs what it overwrites
        trust = trust.with_keys(default_identity())
    return trust, secret


def names_replica_directories(store: str) -> bool:
    """Return whether an argument is a list of directories, or one directory that is or has a replica."""
    if store.startswith(REPLICAS) or is_embedded(store):
        return True
    if names_pool(store):
        return False
    if "," in store and not Path(store).is_dir():
        return True
    with reported(f"read {store}"):
        return Directory(Path(store)).stored_identity() is not None


def _split_directories(stores: Sequence[str]) -> list[str]:
    """Split lists of directories at their commas. The commas of an address separate its nodes."""
    texts = []
    for store in stores:
        if is_node(store):
            texts.append(store)
            continue
        directories = [text.strip() for text in store.removeprefix(REPLICAS).split(",")]
        if not all(directories):
            raise BadConfig(
                f"--store {store} has an empty name; list directories as A,B,C, or write {REPLICAS}DIR for one replica"
            )
        texts += directories
    return texts


def _members(texts: Sequence[str], source: str) -> list[str]:
    """Return the address or the absolute path of each replica, without duplicates. Raises BadConfig."""
    members = []
    try:
        for text in texts:
            if is_node(text):
                address = NodesAddress.parse(text, DEFAULT_STORE)
                address.require_ports()
                members += address.members()
            else:
                members.append(address_of(text))
    except BadConfig as error:
        raise BadConfig(f"{source}: {error}") from error
    return list(dict.fromkeys(members))


def _rate(text: str | None) -> float | None:
    """Bytes per second for a string like `10MB/s`."""
    if text is None:
        return None
    try:
        rate = float(size(text.strip().removesuffix("/s")))
    except BadConfig as error:
        raise BadConfig(f"--rate: {error}; the rate is per second, as in 10MB/s") from error
    if not rate > 0:
        raise BadConfig(f"--rate {text} must be greater than 0, for example 10MB/s")
    return rate


GROUP = group(
    "replicas",
    "Manage the replicas of a replicated store or pool.\n" + _REPLICA_HELP,
    _EXAMPLES + "\n\nEvery action has its own --help.",
    [status, verify, scrub, recover, history, members, finish_upgrade],
)
