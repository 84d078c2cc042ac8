"""`laila replicas`: inspect, verify, back up and recover a store, and change its members."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial

from laila.cli import backups
from laila.cli.command import Command, Option, Run, command, group, option, timeout_option, trust_options
from laila.cli.identity import IDENTITY_OPTION, command_policy
from laila.cli.output import print_result
from laila.cli.replica_table import (
    comparison_lines,
    member_lines,
    scrub_lines,
    status_lines,
    verify_lines,
    version_lines,
)
from laila.cli.storages import STORAGE_HELP
from laila.errors import BadConfig, ConditionFailed, Corrupt, MembershipBusy, NotFound, UnknownService
from laila.node.settings import size
from laila.replication.addresses import SCHEME, address_of, is_node, split_node
from laila.replication.admin import Admin
from laila.replication.opening import await_store, open_client
from laila.replication.raft.messages import Membership
from laila.stores.replicated.store import ReplicatedStore
from laila.system.display.formatting import plain

ENV = "LAILA_REPLICATED"
INTO_ENV = "LAILA_RESTORE_INTO"

_REPLICA_HELP = """
List the replicas with --replica (repeated or comma-separated) or in LAILA_REPLICATED (comma-separated).
They are directories, or laila://HOST:PORT/STORE for replicas that nodes serve. The latter need the
secret from --secret-file, LAILA_SECRET_FILE or /run/secrets/laila_secret. A subset is enough, because
the other replicas are found through the store's membership.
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
  laila replicas status --replica /data/primary --replica /data/backup1 --replica /data/backup2
  export LAILA_REPLICATED=laila://node2:7400/store,laila://node3:7400/store
  laila replicas verify important-data
  laila replicas scrub --rate 10MB/s
  laila replicas backup /backups/
  laila replicas members add laila://node4:7400/store"""


def _action(
    summary: str, description: str, codes: tuple[str, str], examples: str, *own: Option
) -> Callable[[Run], Command]:
    """Declare an action that opens the store. `codes`: the meanings of the exit codes 0 and 1."""
    return command(
        description + "\n" + _REPLICA_HELP + _TRUST_HELP + _CODES.format(*codes),
        examples,
        option("--replica WHERE", "a replica (see above); may be repeated", action="append", default=[]),
        *trust_options("file that contains the nodes' secret"),
        IDENTITY_OPTION,
        timeout_option(None, "seconds without progress after which a request fails (default: 30)"),
        *own,
        summary=summary,
        failures=(NotFound, MembershipBusy, ConditionFailed, Corrupt),
    )


def _storage_options(flag: str) -> tuple[Option, Option]:
    return (
        option(f"{flag} WHERE", f"instead of replicas: {STORAGE_HELP} (default: {INTO_ENV})", dest="storage"),
        option("--locks URL", "the lock service of a shared directory, if it has one"),
    )


def _storage(arguments: argparse.Namespace, default: str) -> str:
    """Return where a backup or a restore works, or "" for replicas."""
    if arguments.storage and arguments.replica:
        raise BadConfig("--replica cannot be combined with --from or --into; specify one of them")
    return "" if arguments.replica else arguments.storage or default


# -- actions ---------------------------------------------------------------------------------------------


@_action(
    "show the state of each replica, and whether there is a quorum",
    "Show each replica's state, which one leads, and how far the others are behind.\n"
    "Each node is also asked whether it can reach the others.",
    ("all replicas are ok", "a quorum answers, but a replica is not ok, or a node cannot reach another"),
    "examples:\n  laila replicas status --replica /data/primary,/data/backup1,/data/backup2\n"
    "  laila replicas status --replica laila://node1:7400/store --secret-file secret --json",
)
def status(arguments: argparse.Namespace) -> int:
    with _open_store(arguments, quorum=False) as store:
        try:
            store_status = Admin(store.client).status(*filter(None, [arguments.timeout]))
        except UnknownService as error:
            raise BadConfig(f"the store's name in the address is wrong: {error}") from error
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
    with _open_store(arguments) as store:
        if not arguments.names:
            comparison = Admin(store.client).compare()
            print_result(arguments, comparison, comparison_lines)
            return 0 if comparison["ok"] else 1
        with _artifacts(store) as artifacts:
            verdicts = {name: artifacts.verify_replicas(name) for name in arguments.names}
    ok = not any(replica["error"] for replicas in verdicts.values() for replica in replicas.values())
    print_result(arguments, {"ok": ok, "names": verdicts}, lambda _: verify_lines(verdicts))
    return 0 if ok else 1


@_action(
    "write the artifacts, tasks and entries of any store to a file or to S3",
    "Write a signed backup while the store is in use. Of replicas, it is one revision, and needs a quorum. A file\n"
    "or S3 object appears only when it is finished, and is read back and verified. The backup is not encrypted.\n"
    "With --from laila://…, it has no entries.\n"
    "Untrusted data is left out and named. Such a backup deletes no other, and gets the suffix .incomplete\n"
    "if its name is generated or taken.",
    ("the backup is complete", "it lacks names, there is no store, or verification failed"),
    "examples:\n  laila replicas backup laila.backup\n  laila replicas backup /backups/ --keep 14\n"
    "  laila replicas backup 's3://bucket/laila/?endpoint=https://s3.example.org&region=us-east-1'\n"
    "  laila replicas backup laila.backup --from /mnt/shared/jobs\n"
    "  kubectl exec laila-0 -- laila replicas backup - >laila.backup",
    option(
        "TARGET",
        "a file, s3://BUCKET/KEY, or - for standard output; in a directory, or after a final /, the backup is named "
        "laila-TIME-STORE.backup",
    ),
    option("--keep N", "afterwards delete all but this store's N newest backups in that directory"),
    *_storage_options("--from"),
)
def backup(arguments: argparse.Namespace) -> int:
    arguments.storage = _storage(arguments, "" if os.environ.get(ENV) else os.environ.get(INTO_ENV, ""))
    return backups.back_up(arguments, partial(_open_store, arguments))


@_action(
    "write a backup into a new or existing store",
    "Verify a backup, then write its artifacts, tasks and entries, with their signatures and version numbers. If the\n"
    "listed replicas are blank, they become the members of a new store; there may be any number of them. If the\n"
    "store has another version of any of the backup's names, nothing is written until you choose what happens to\n"
    "those. Names that are not in the backup stay as they are. After an interruption, run the command again.",
    ("done", "the backup is damaged, or the store has other versions of its names"),
    "examples:\n  laila replicas restore laila.backup\n  laila replicas restore laila.backup --verify-only\n"
    "  laila replicas restore s3://bucket/laila.backup --also-accept old-secret\n"
    "  laila replicas restore laila.backup --into postgresql://laila@db/laila\n"
    "  kubectl exec -i laila-0 -- laila replicas restore - <laila.backup",
    option("SOURCE", "a file, s3://BUCKET/KEY, or - for standard input"),
    option(
        "--also-accept FILE", "the secret at the time of the backup, if it has changed; or --trust its signer"
    ),
    option("--keep-existing", "leave the names of which the store has another version as they are"),
    option("--overwrite", "save the backup's content as the next version of those names"),
    *_storage_options("--into"),
    option("--verify-only", "only verify the backup; this needs no replicas"),
)
def restore(arguments: argparse.Namespace) -> int:
    arguments.storage = _storage(arguments, os.environ.get(INTO_ENV, ""))
    if not (arguments.verify_only or arguments.storage):
        _locations(arguments)  # report a mistake before the whole backup is read
    return backups.restore(arguments, partial(_open_store, arguments, restoring=True))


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
    lost = [_location(text, "--lost") for text in arguments.lost]
    with _open_store(arguments, quorum=False) as store:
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
    "examples:\n  laila replicas scrub\n  laila replicas scrub --replica /data/primary --rate 50MB/s",
    option("--rate SIZE/s", "limit the read rate, for example 10MB/s"),
)
def scrub(arguments: argparse.Namespace) -> int:
    rate = _rate(arguments.rate)
    with _open_store(arguments) as store:
        report = Admin(store.client).scrub(rate=rate, progress=_progress)
    print_result(arguments, report, scrub_lines)
    return 0 if report["ok"] else 1


@_action(
    "show the versions of a name",
    "Show the versions of a name, oldest first, as its newest version lists them.",
    ("printed", "no replica knows the name"),
    "examples:\n  laila replicas history important-data",
    option("NAME", "the artifact's name"),
)
def history(arguments: argparse.Namespace) -> None:
    with _open_store(arguments) as store, _artifacts(store) as artifacts:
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
    "  laila replicas members set laila://node{1..5}:7400/store",
    option(
        "[CHANGE...]",
        "the change to make; without one, the members are shown",
        metavar="set WHERE... | add WHERE | remove WHERE",
    ),
)
def members(arguments: argparse.Namespace) -> None:
    change = _change(arguments.change)
    with _open_store(arguments, quorum=arguments.change[:1] != ["set"]) as store:
        membership = change(Admin(store.client))
        listing = {
            "store": store.client.transport.store,
            "members": [member._asdict() for member in membership],
        }
    print_result(arguments, listing, member_lines)


def _progress(line: str) -> None:
    if sys.stderr.isatty():
        print(line, file=sys.stderr, flush=True)


def _change(args: list[str]) -> Callable[[Admin], Membership]:
    """Return the change of the members that the arguments ask for. Raises BadConfig."""
    match args:
        case []:
            return Admin.members
        case ["set", _, *_]:
            return partial(
                Admin.set_members,
                locations=[_location(arg, "members") for arg in args[1:]],
                progress=_progress,
            )
        case ["add", where]:
            return partial(Admin.add_member, location=_location(where, "members"), progress=_progress)
        case ["remove", where]:
            return partial(Admin.remove_member, location=where, progress=_progress)
    raise BadConfig(
        f"members {' '.join(args)!r} is not a valid change; expected add WHERE, remove WHERE or set WHERE..."
    )


# -- opening ---------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _open_store(
    arguments: argparse.Namespace, *, quorum: bool = True, restoring: bool = False
) -> Iterator[backups.OpenedStore]:
    """Open the store for the block, and wait for its `quorum`. Only when `restoring` do blank replicas get a store."""
    locations = _locations(arguments)
    trust, secret = backups.credentials(arguments, locations, restoring=restoring)
    with command_policy(arguments) as policy:
        client = open_client(
            locations, secret=secret, policy=policy, timeout=arguments.timeout, create=restoring
        )
        with contextlib.closing(client.transport):
            if quorum:
                await_store(client, create=restoring, restoring=restoring)
            yield backups.OpenedStore(client, trust, secret)


def _artifacts(store: backups.OpenedStore) -> ReplicatedStore:
    return ReplicatedStore(store.client, trust=store.trust, secret=store.secret)


def _locations(arguments: argparse.Namespace) -> list[str]:
    """The places of the replicas, without duplicates, with absolute paths."""
    given = arguments.replica or [os.environ.get(ENV, "")]
    source = "--replica" if arguments.replica else ENV
    texts = [text.strip() for item in given for text in item.split(",") if text.strip()]
    if not texts:
        raise BadConfig(
            f"no replicas were specified; pass --replica WHERE for each, or set {ENV}=WHERE,WHERE,…"
        )
    return list(dict.fromkeys(_location(text, source) for text in texts))


def _location(text: str, source: str) -> str:
    try:
        where = address_of(text)
        if is_node(where) and ":" not in split_node(where)[0]:
            raise BadConfig(
                f"{text} names a node that only its peers can resolve; use {SCHEME}HOST:PORT/STORE"
            )
    except BadConfig as error:
        raise BadConfig(f"{source}: {error}") from error
    return where


def _rate(text: str | None) -> float | None:
    """Bytes per second for a string like `10MB/s`."""
    if text is None:
        return None
    try:
        rate = float(size(text.strip().removesuffix("/s")))
    except BadConfig as error:
        raise BadConfig(f"--rate: {error}; or 10MB/s") from error
    if not rate > 0:
        raise BadConfig(f"--rate {text} must be greater than 0, for example 10MB/s")
    return rate


GROUP = group(
    "replicas",
    "Manage the replicas of a ReplicatedStore.\n" + _REPLICA_HELP,
    _EXAMPLES + "\n\nEvery action has its own --help.",
    [status, verify, scrub, backup, restore, recover, history, members],
)
