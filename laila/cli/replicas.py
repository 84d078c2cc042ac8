"""`laila replicas`: inspect, compare and repair the replicas of a store, and change its members."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from laila.artifacts import TrustSet
from laila.cli import backups
from laila.cli.command import Command, Option, Run, command, group, option, timeout_option, trust_options
from laila.cli.identity import IDENTITY_OPTION, command_policy
from laila.cli.output import ProgressBar, print_result, trust_set
from laila.cli.replica_table import (
    agree,
    comparison_lines,
    member_lines,
    membership,
    repair_lines,
    scrub_lines,
    status_lines,
    verify_lines,
    version_lines,
)
from laila.common.display.formatting import plain
from laila.common.keyring import command_keyring
from laila.common.secret import is_known
from laila.errors import BadConfig, ConditionFailed, Corrupt, MembershipBusy, NotFound
from laila.node.settings import size
from laila.stores.replicated.members.bootstrap import MembershipDiffers, NoStore
from laila.stores.replicated.members.replica_addresses import POOL, SCHEME, address_of, where_of
from laila.stores.replicated.model.versions import is_entry
from laila.stores.replicated.repair.reports import Progress
from laila.stores.replicated.storage import clones
from laila.stores.replicated.store import ReplicatedStore

ENV = "LAILA_REPLICATED"
VERIFY_THREADS = 8
"""Number of names that are verified in parallel."""

_REPLICA_HELP = """
List the replicas with --replica (repeated or comma-separated) or in LAILA_REPLICATED (comma-separated).
Each is a directory, or laila://HOST:PORT/STORE for a replica that a node serves. The latter needs the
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
  export LAILA_REPLICATED=/data/primary,laila://node2:7400/store,laila://node3:7400/store
  laila replicas verify important-data
  laila replicas repair --rate 10MB/s
  laila replicas backup /backups/
  laila replicas members replace laila://node3:7400/store laila://node4:7400/store"""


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
        timeout_option(None, "timeout of one request to a quorum (default: 30 s without progress)"),
        *own,
        summary=summary,
        failures=(NotFound, MembershipBusy, ConditionFailed, Corrupt),
    )


# -- actions ---------------------------------------------------------------------------------------------


@_action(
    "show the state of each replica, and whether there is a quorum",
    "Show each replica's state, how many names it holds and how many are out of date, and whether there is a quorum.\n"
    "Each node is also asked whether it can reach the others.",
    ("all replicas are ok", "a quorum answers, but a replica is not ok, or a node cannot reach another"),
    "examples:\n  laila replicas status --replica /data/primary,/data/backup1,/data/backup2\n"
    "  laila replicas status --replica laila://node1:7400/store --secret-file secret --json",
)
def status(arguments: argparse.Namespace) -> int:
    with _open_store(arguments) as store:
        found = store.status()
    found["ok"] = found["quorum"] and all(
        item["state"] == "ok" and not item["error"] and not item["cannot_reach"] for item in found["replicas"]
    )
    print_result(arguments, found, status_lines)
    return 2 if not found["quorum"] else 0 if found["ok"] else 1


@_action(
    "check that all replicas hold the same intact, signed versions",
    "With names or --all, every replica reads and verifies its versions, and the results are compared: existence,\n"
    "validity, version, digest and lag (versions behind the newest). Otherwise only digests are compared, so no\n"
    "content is read and replicas that agree exchange only a few bytes.",
    ("all agree", "a replica is out of date, damaged or unreachable"),
    "examples:\n  laila replicas verify\n  laila replicas verify important-data\n"
    "  laila replicas verify --all --json",
    option("[NAME...]", "the names to read and verify; an entry is named entry:KEY", dest="names"),
    option("--all", "read and verify every name of the store"),
)
def verify(arguments: argparse.Namespace) -> int:
    if arguments.names and arguments.all:
        raise BadConfig("specify either names or --all, not both")
    if not arguments.names and not arguments.all:
        with _open_store(arguments) as store:
            comparison = store.compare()
        print_result(arguments, comparison.as_dict(), comparison_lines)
        return 0 if comparison.ok else 1
    with _open_store(arguments) as store, ProgressBar("verifying") as bar:
        names = list(dict.fromkeys(arguments.names)) or [
            *store.names(settled=False),
            *store.entries.names(settled=False),
        ]
        found: dict[str, dict[str, dict[str, Any]]] = {}
        with ThreadPoolExecutor(VERIFY_THREADS) as threads:
            for name, replicas in zip(names, threads.map(store.verify_replicas, names), strict=True):
                found[name] = replicas
                bar.update(len(found), len(names))
    agreeing = [name for name, replicas in found.items() if agree(replicas)]
    result = {"ok": len(agreeing) == len(found), "count": len(found), "agree": len(agreeing), "names": found}
    print_result(arguments, result, lambda _: verify_lines(found, agreeing))
    return 0 if len(agreeing) == len(found) else 1


@_action(
    "write all artifacts and entries of a running store to a file or to S3",
    "Write a signed backup while the store is in use. It needs only a quorum. Each name is saved as it was at some\n"
    "moment during the backup, so no write that was acknowledged earlier is missed. A file or S3 object appears only\n"
    "when it is complete, and is read back and verified. The backup is not encrypted.",
    ("the backup is complete", "there is no store, verification failed, or a manifest kept changing"),
    "examples:\n  laila replicas backup laila.backup\n  laila replicas backup /backups/ --keep 14\n"
    "  laila replicas backup 's3://bucket/laila/?endpoint=https://s3.example.org&region=us-east-1'\n"
    "  kubectl exec laila-0 -- laila replicas backup - >laila.backup",
    option(
        "TARGET",
        "a file, s3://BUCKET/KEY, or - for standard output; in a directory, or after a final /, the backup is named "
        "laila-TIME-STORE.backup",
    ),
    option("--keep N", "afterwards delete all but this store's N newest backups in that directory"),
)
def backup(arguments: argparse.Namespace) -> int:
    return backups.back_up(arguments, partial(_open_store, arguments))


@_action(
    "write a backup into a new or existing store",
    "Verify a backup, and then write its artifacts and entries, with their signatures and version numbers. If the\n"
    "listed replicas are blank, they become the members of a new store; there may be any number of them. If the\n"
    "store has changed or forgotten any of the backup's names, nothing is written until you choose what happens to\n"
    "those. Names that are not in the backup stay as they are. After an interruption, run the command again.",
    ("done", "the backup is damaged, or the store has other versions of its names"),
    "examples:\n  laila replicas restore laila.backup\n  laila replicas restore laila.backup --verify-only\n"
    "  laila replicas restore s3://bucket/laila.backup --also-accept old-secret\n"
    "  kubectl exec -i laila-0 -- laila replicas restore - <laila.backup",
    option("SOURCE", "a file, s3://BUCKET/KEY, or - for standard input"),
    option(
        "--also-accept FILE", "the secret at the time of the backup, if it has changed; or --trust its signer"
    ),
    option("--keep-existing", "leave the names that the store has changed or forgotten as they are"),
    option("--overwrite", "save the backup's content as the next version of those names"),
    option("--verify-only", "only verify the backup; this needs no replicas"),
)
def restore(arguments: argparse.Namespace) -> int:
    if not arguments.verify_only:
        _locations(arguments)  # report a mistake before the whole backup is read
    return backups.restore(arguments, partial(_open_store, arguments, create=True))


@command(
    "A directory that was copied from a replica (cp -a, a snapshot) has the same identity, so it is\n"
    "rejected while the original exists. This command removes the identity and keeps the artifacts: the next\n"
    "program that opens the directory creates a new store from them. The original store is not affected. The\n"
    "command refuses to detach an original replica, including one that a node serves.",
    "exit codes: 0 detached; 2 the directory is not a copy of a replica.\n\nexamples:\n"
    "  cp -a /data/primary /backup\n  laila replicas detach /backup\n"
    "  laila replicas verify --replica /backup        after a program has opened it",
    option("DIRECTORY...", "the copy", dest="directories"),
    option(
        "--copy",
        "confirm that this is a copy even though it looks like the original, such as a snapshot of a whole disk "
        "or a copy at the same path on another machine",
    ),
    summary="turn a copy of a replica, such as a disk snapshot, into an independent store",
    failures=(),
)
def detach(arguments: argparse.Namespace) -> None:
    for directory in arguments.directories:
        clones.detach(directory, copy=arguments.copy)
    lines = [f"{plain(directory)} no longer belongs to a store" for directory in arguments.directories]
    print_result(arguments, {"detached": arguments.directories}, "\n".join(lines))


@_action(
    "accept the newest surviving version of a name that a majority has lost",
    "When a majority of replicas have lost their copies of a name, loading and saving it fail, because the\n"
    "other copies may be stale. This makes the newest version that any replica still has the current one. Restore\n"
    "newer copies first, if there are any: an acknowledged version that no replica still has is lost.",
    ("a version is current again", "no version is left; the name is free"),
    "examples:\n  laila replicas accept important-data",
    option("NAME", "the artifact's name, or entry:KEY"),
)
def accept(arguments: argparse.Namespace) -> int:
    with _open_store(arguments) as store:
        accepted = store.accept(arguments.name)
        version = store.entries.stat(arguments.name) if is_entry(arguments.name) else accepted
    if version is None:
        message = f"nothing is left of {plain(arguments.name)}; the name is free"
    else:
        message = f"version {version.sequence} of {plain(arguments.name)} is current again"
    print_result(arguments, {"name": arguments.name, "version": version and version.sequence}, message)
    return 1 if version is None else 0


@_action(
    "record that the disks of all replicas were rolled back to snapshots",
    "Programs and nodes refuse versions that are older than those they have seen. After the disks of all replicas\n"
    "have been rolled back, this command makes the older versions current for every program, including those\n"
    "that are already running. Run it once. It is not needed after `laila replicas restore`.",
    ("done", "there is no store"),
    "examples:\n  laila replicas restored",
)
def restored(arguments: argparse.Namespace) -> None:
    with _open_store(arguments) as store:
        names = [*store.restored(), *store.entries.names()]
    print_result(
        arguments, {"restored": names}, f"{len(names)} names are current again in their restored versions"
    )


@_action(
    "continue with the replicas that are left after a majority lost its data",
    "When a majority of the replicas have lost their disks, the store stops: the others may lack acknowledged saves.\n"
    "This rebuilds the lost replicas from those that are left. Saves that only the lost ones had are gone,\n"
    "so first put back any disk that still exists. Every member must answer, with its data or empty, and no program\n"
    "may be changing the members. If the store has a quorum, nothing is changed.",
    ("the store has a quorum", "there is no store"),
    "examples:\n  laila replicas recover",
)
def recover(arguments: argparse.Namespace) -> None:
    with _open_store(arguments) as store:
        rebuilt = store.recover()
    lines = [f"{plain(where)} was rebuilt and counts again" for where in rebuilt]
    print_result(
        arguments,
        {"rebuilt": rebuilt},
        "\n".join(lines) or "the store has a quorum; there is nothing to recover",
    )


@_action(
    "bring every replica up to date",
    "Replace missing, stale and damaged copies with the newest version, for the given names or for all.\n"
    "Damaged files are quarantined, not deleted. Replicas that agree exchange only digests.",
    ("every replica that answers has the newest version", "a name could not be repaired"),
    "examples:\n  laila replicas repair\n  laila replicas repair important-data --rate 10MB/s",
    option("[NAME...]", "repair only these names", dest="names"),
    option("--rate SIZE/s", "limit the transfer rate, for example 10MB/s"),
)
def repair(arguments: argparse.Namespace) -> int:
    rate = _rate(arguments.rate)
    with _open_store(arguments) as store, ProgressBar("repairing") as bar:
        report = store.repair(*arguments.names, rate=rate, progress=_progress_callback(bar))
    print_result(arguments, report.as_dict(), repair_lines)
    return 0 if report.ok else 1


@_action(
    "verify all stored data, and quarantine and repair damaged files",
    "Make every replica read and verify all of its data. Damaged files are quarantined, and then\n"
    "restored from the other replicas.",
    ("nothing was damaged", "files were damaged; the output says whether they were repaired"),
    "examples:\n  laila replicas scrub\n  laila replicas scrub --replica /data/primary --rate 50MB/s",
    option("--rate SIZE/s", "limit the rate of reads and transfers, for example 50MB/s"),
)
def scrub(arguments: argparse.Namespace) -> int:
    rate = _rate(arguments.rate)
    with _open_store(arguments) as store, ProgressBar("scrubbing") as bar:
        report = store.scrub(rate=rate, progress=_progress_callback(bar))
    print_result(arguments, report.as_dict(), scrub_lines)
    return 0 if report.ok and not report.damaged else 1


def _progress_callback(bar: ProgressBar) -> Callable[[Progress], None]:
    return lambda now: bar.update(now.done, now.total or None, now.bytes)


@_action(
    "show the versions of a name",
    "Show the versions of a name, oldest first, as its newest version lists them.",
    ("printed", "no replica knows the name"),
    "examples:\n  laila replicas history important-data",
    option("NAME", "the artifact's name"),
)
def history(arguments: argparse.Namespace) -> None:
    if is_entry(arguments.name):
        raise BadConfig(
            "only artifacts have a history; `laila replicas verify NAME` shows an entry's current version"
        )
    with _open_store(arguments) as store:
        versions = store.history(arguments.name)
    rows = [
        {"version": v.sequence, "at": v.at, "gone": v.tombstone, "root": v.root, "parent": v.parent}
        for v in versions
    ]
    print_result(arguments, {"name": arguments.name, "versions": rows}, lambda _: version_lines(rows))


@_action(
    "show or change the replicas that belong to the store",
    "Show which replicas belong to the store, or change the membership. A new replica is brought up to date\n"
    "before it counts towards a quorum; until then, majorities of both the old and the new members are required.\n"
    "If two changes run concurrently, one fails.",
    ("done", "another change is in progress, or has won"),
    "examples:\n  laila replicas members\n  laila replicas members add /mnt/disk4\n"
    "  laila replicas members set laila://node{1..5}:7400/store      exactly these, in one change\n"
    "  laila replicas members remove laila://node3:7400/store\n"
    "  laila replicas members replace laila://node3:7400/store laila://node4:7400/store --lost\n"
    "  laila replicas members update        record the addresses that the nodes advertise now\n"
    "  laila replicas members resume        finish a change after its process died\n"
    "  laila replicas members cancel        or undo it\n"
    "  laila replicas members renew         let rebuilt members vote on changes again",
    option(
        "[CHANGE...]",
        "the change to make; without one, the members are shown",
        metavar="set WHERE... | add WHERE | remove WHERE | replace OLD NEW | update | resume | cancel | renew",
    ),
    option(
        "--lost",
        "the removed replica is lost, and is not notified; with renew: a majority has lost its votes",
    ),
)
def members(arguments: argparse.Namespace) -> None:
    change = _change(arguments.change, arguments.lost)
    with _open_store(arguments) as store:
        if change is not None:
            change(store)
        found = membership(store.view)
    print_result(arguments, found, member_lines)


def _progress(line: str) -> None:
    if sys.stderr.isatty():
        print(line, file=sys.stderr, flush=True)


def _change(args: list[str], lost: bool) -> Callable[[ReplicatedStore], Any] | None:
    """The change of the members that the arguments ask for, or None. Raises BadConfig."""
    verb, locations = (args[0], [_location(text, "members") for text in args[1:]]) if args else ("", [])
    match verb, locations:
        case "", []:
            return None
        case "set", [_, *_]:
            return lambda store: store.set_replicas(locations, lost=lost, progress=_progress)
        case "add", [where]:
            return lambda store: store.add_replica(where, progress=_progress)
        case "remove", [where]:
            return lambda store: store.remove_replica(where, lost=lost, progress=_progress)
        case "replace", [old, new]:
            return lambda store: store.replace_replica(old, new, lost=lost, progress=_progress)
        case "update", []:
            return lambda store: store.update_addresses(progress=_progress)
        case "resume", []:
            return lambda store: store.resume_change(lost=lost, progress=_progress)
        case "renew", []:
            return lambda store: store.renew_members(lost=lost, progress=_progress)
        case "cancel", []:
            return lambda store: store.cancel_change(progress=_progress)
    raise BadConfig(
        f"members {' '.join(args)!r} is not a valid change; expected add WHERE, remove WHERE, replace OLD NEW, "
        "set WHERE..., update, resume, cancel or renew"
    )


# -- opening ---------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _open_store(arguments: argparse.Namespace, *, create: bool = False) -> Iterator[ReplicatedStore]:
    """Open the store of the given replicas for the block. Only with `create` do blank replicas get a store."""
    locations = _locations(arguments)
    named = arguments.secret_file
    remote = any(where.startswith(SCHEME) for where in locations)
    secret = command_keyring(named) if remote or is_known(named) else None
    trust = (trust_set(arguments, secret) if arguments.trust else None) or TrustSet.default(secret=secret)
    if create:  # this process may sign the membership, and the cluster may be rotating its secret
        trust = TrustSet.default(secret=secret).with_keys(*arguments.trust)
    with command_policy(arguments) as policy, warnings.catch_warnings():
        warnings.simplefilter("ignore", MembershipDiffers)  # some members are enough to find the others
        try:
            store = ReplicatedStore(
                locations,
                trust=trust,
                secret=secret,
                policy=policy,
                timeout=arguments.timeout,
                background=False,
                create=create,
            )
        except NoStore as error:
            raise NotFound(str(error)) from error
        with store:
            yield store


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
    if text.startswith(POOL):
        raise BadConfig(
            f"{source}: {text} is a pool inside a running program, which a command cannot open; specify a node that "
            "serves it, as in laila://node1:7400/store"
        )
    try:
        where = where_of(text)
        node = where.removeprefix(SCHEME).partition("/")[0]
        if where.startswith(SCHEME) and address_of(node) is None:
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
    [status, verify, repair, scrub, backup, restore, accept, restored, recover, history, members, detach],
)
