"""`laila replicas`: inspect, compare and repair the replicas of a store, and change its members."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from laila.artifacts import TrustSet
from laila.cli.command import Command, Option, Run, command, group, option, timeout_option, trust_options
from laila.cli.output import ProgressBar, tell, trust_set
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
from laila.common.secret import command_secret, is_known
from laila.errors import BadConfig, MembershipBusy, NotFound
from laila.node.settings import size
from laila.stores.replicated.members.bootstrap import MembershipDiffers, NoStore
from laila.stores.replicated.members.replica_addresses import POOL, SCHEME, address_of, where_of
from laila.stores.replicated.repair.reports import Progress
from laila.stores.replicated.storage import clones
from laila.stores.replicated.store import ReplicatedStore

ENV = "LAILA_REPLICATED"
AT_ONCE = 8
"""Number of names that are verified in parallel."""

_WHERE = """
Replicas are named by --replica (repeated, or separated by commas), else by LAILA_REPLICATED, which has them separated
by commas: a directory, or laila://HOST:PORT/STORE for one that a node serves under that name (needs --secret-file, or
LAILA_SECRET_FILE, or /run/secrets/laila_secret). Name all of them, or some: their membership document names the others.
"""
_TRUST = """
Trusted signers: the keys given by --trust, and those certified by the authority of the cluster with the secret.
Without either: this node's or user's own key.
"""
_CODES = """
exit codes: 0 {0};
1 {1};
2 too few replicas can be reached, or wrong arguments."""

_EXAMPLES = """\
examples:
  laila replicas status --replica /data/primary --replica /data/backup1 --replica /data/backup2
  export LAILA_REPLICATED=/data/primary,laila://node2:7400/store,laila://node3:7400/store
  laila replicas verify important-data
  laila replicas repair --rate 10MB/s
  laila replicas members replace laila://node3:7400/store laila://node4:7400/store"""
_NAME = option("NAME", "the artifact's name")


def _action(
    summary: str, description: str, codes: tuple[str, str], examples: str, *own: Option
) -> Callable[[Run], Command]:
    """Declare an action that opens the store. `codes`: the meanings of the exit codes 0 and 1."""
    return command(
        description + "\n" + _WHERE + _TRUST + _CODES.format(*codes),
        examples,
        option("--replica WHERE", "a replica, see above; may be repeated", action="append", default=[]),
        *trust_options("file with the secret of the nodes"),
        timeout_option(None, "time limit of one request to a quorum (default: 30 without progress)"),
        *own,
        summary=summary,
        failures=(NotFound, MembershipBusy),
    )


# -- actions ---------------------------------------------------------------------------------------------


@_action(
    "the state of each replica, and whether a quorum answers",
    "Show each replica's state, how many names it has and is behind with, and whether a quorum answers.\n"
    "Each node is also asked whether it reaches the others.",
    ("all replicas are ok", "a quorum answers, but a replica is not ok, or a node cannot reach another"),
    "examples:\n  laila replicas status --replica /data/primary,/data/backup1,/data/backup2\n"
    "  laila replicas status --replica laila://node1:7400/store --secret-file secret --json",
)
def status(arguments: argparse.Namespace) -> int:
    with _opened(arguments) as store:
        found = store.status()
    found["ok"] = found["quorum"] and all(
        one["state"] == "ok" and not one["error"] and not one["cannot_reach"] for one in found["replicas"]
    )
    tell(arguments, found, status_lines)
    return 2 if not found["quorum"] else 0 if found["ok"] else 1


@_action(
    "whether all replicas have the same versions, undamaged and signed",
    "With names, or --all: have every replica read and verify its artifacts, and compare: exists, valid, version,\n"
    "digest, lag (versions behind the newest), error. Without: compare all names by their digests; no content is\n"
    "read, and replicas that agree exchange a few bytes.",
    ("all agree", "a replica lacks the newest version, or has it damaged, or does not answer"),
    "examples:\n  laila replicas verify\n  laila replicas verify important-data\n"
    "  laila replicas verify --all --json",
    option("[NAME...]", "read and verify these", dest="names"),
    option("--all", "read and verify every name of the store"),
)
def verify(arguments: argparse.Namespace) -> int:
    if arguments.names and arguments.all:
        raise BadConfig("say which names: NAME…, or --all, and not both")
    if not arguments.names and not arguments.all:
        with _opened(arguments) as store:
            comparison = store.compare()
        tell(arguments, comparison.as_dict(), comparison_lines)
        return 0 if comparison.ok else 1
    with _opened(arguments) as store, ProgressBar("verifying") as bar:
        names = list(dict.fromkeys(arguments.names)) or store.names(settled=False)
        found: dict[str, dict[str, dict[str, Any]]] = {}
        with ThreadPoolExecutor(AT_ONCE) as threads:
            for name, replicas in zip(names, threads.map(store.verify_replicas, names), strict=True):
                found[name] = replicas
                bar.turn(len(found), len(names))
    agreeing = [name for name, replicas in found.items() if agree(replicas)]
    said = {"ok": len(agreeing) == len(found), "count": len(found), "agree": len(agreeing), "names": found}
    tell(arguments, said, lambda _: verify_lines(found, agreeing))
    return 0 if len(agreeing) == len(found) else 1


@command(
    "A directory that was copied from a replica (cp -a, a snapshot) has the replica's identity, and is "
    "refused\nwhile the original is there. This takes the identity away and keeps the artifacts: the next program "
    "that\nopens the directory founds a new store with them. The store that it was copied from is not touched. A\n"
    "replica in its own place is refused, also one that a node serves.",
    "exit codes: 0 detached; 2 it is no copy of a replica.\n\nexamples:\n"
    "  cp -a /data/primary /backup\n  laila replicas detach /backup\n"
    "  laila replicas verify --replica /backup        after a program has opened it",
    option("DIRECTORY...", "the copy", dest="directories"),
    option(
        "--copy",
        "it is a copy, though it looks like the replica itself: a snapshot of a whole disk, or a copy at the same "
        "path of another machine",
    ),
    summary="make a copied replica, such as a backup, a store of its own",
    failures=(),
)
def detach(arguments: argparse.Namespace) -> None:
    for directory in arguments.directories:
        clones.detach(directory, copy=arguments.copy)
    lines = [f"{plain(directory)} belongs to no store any more" for directory in arguments.directories]
    tell(arguments, {"detached": arguments.directories}, "\n".join(lines))


@_action(
    "accept the newest version left of a name that a majority lost",
    "When a majority of replicas lost their copies of a name (damaged, removed), loads and saves of it fail: the\n"
    "other copies may be old. This makes the newest version that any replica still has the current one. Restore\n"
    "newer copies first, if there are any: an acknowledged version that no replica has any more is lost.",
    ("a version is current again", "no version is left; the name is free"),
    "examples:\n  laila replicas accept important-data",
    _NAME,
)
def accept(arguments: argparse.Namespace) -> int:
    with _opened(arguments) as store:
        version = store.accept(arguments.name)
    if version is None:
        said = f"nothing is left of {plain(arguments.name)}; the name is free"
    else:
        said = f"version {version.sequence} of {plain(arguments.name)} counts again"
    tell(arguments, {"name": arguments.name, "version": version and version.sequence}, said)
    return 1 if version is None else 0


@_action(
    "record that a backup of all replicas was restored",
    "Programs and nodes refuse versions that are older than those they have seen. After a backup of all replicas\n"
    "was restored on purpose, this makes the versions on them current again, for every program, also for those\n"
    "that are running. Run it once.",
    ("done", "there is no store"),
    "examples:\n  laila replicas restored",
)
def restored(arguments: argparse.Namespace) -> None:
    with _opened(arguments) as store:
        names = store.restored()
    tell(arguments, {"restored": names}, f"{len(names)} names count again as they are on the replicas")


@_action(
    "continue with the replicas that are left after a majority lost its data",
    "When a majority of the replicas has lost its disks, the store stops: the others may lack acknowledged saves.\n"
    "This rebuilds the lost replicas from those that are left. A save that only the lost ones had is gone for good,\n"
    "so first put back any disk that still exists. Every member must answer, with its data or empty, and no program\n"
    "may be changing the members. While a quorum counts, nothing is changed.",
    ("a quorum counts", "there is no store"),
    "examples:\n  laila replicas recover",
)
def recover(arguments: argparse.Namespace) -> None:
    with _opened(arguments) as store:
        rebuilt = store.recover()
    lines = [f"{plain(where)} was rebuilt and counts again" for where in rebuilt]
    tell(arguments, {"rebuilt": rebuilt}, "\n".join(lines) or "a quorum counts; there is nothing to recover")


@_action(
    "bring every replica to the newest version",
    "Bring every replica to the newest version of the names given, or of all: missing, old and damaged ones.\n"
    "Damaged files go into quarantine, nothing is deleted. Replicas that agree exchange digests only.",
    ("every replica that answers has the newest version", "a name could not be repaired"),
    "examples:\n  laila replicas repair\n  laila replicas repair important-data --rate 10MB/s",
    option("[NAME...]", "repair only these", dest="names"),
    option("--rate SIZE/s", "move at most this much, as in 10MB/s"),
)
def repair(arguments: argparse.Namespace) -> int:
    rate = _rate(arguments.rate)
    with _opened(arguments) as store, ProgressBar("repairing") as bar:
        report = store.repair(*arguments.names, rate=rate, progress=_shown(bar))
    tell(arguments, report.as_dict(), repair_lines)
    return 0 if report.ok else 1


@_action(
    "re-read every byte at rest, quarantine damaged files, repair them",
    "Have every replica re-read and verify every byte that it keeps. Damaged files go into quarantine, and are\n"
    "restored from the other replicas.",
    ("nothing was damaged", "files were damaged; the output says whether they were repaired"),
    "examples:\n  laila replicas scrub\n  laila replicas scrub --replica /data/primary --rate 50MB/s",
    option("--rate SIZE/s", "read and move at most this much, as in 50MB/s"),
)
def scrub(arguments: argparse.Namespace) -> int:
    rate = _rate(arguments.rate)
    with _opened(arguments) as store, ProgressBar("scrubbing") as bar:
        report = store.scrub(rate=rate, progress=_shown(bar))
    tell(arguments, report.as_dict(), scrub_lines)
    return 0 if report.ok and not report.damaged else 1


def _shown(bar: ProgressBar) -> Callable[[Progress], None]:
    return lambda now: bar.turn(now.done, now.total or None, now.bytes)


@_action(
    "the versions of a name",
    "Show the versions of a name, oldest first, as its newest version lists them.",
    ("printed", "no replica knows the name"),
    "examples:\n  laila replicas history important-data",
    _NAME,
)
def history(arguments: argparse.Namespace) -> None:
    with _opened(arguments) as store:
        versions = store.history(arguments.name)
    rows = [
        {"version": v.sequence, "at": v.at, "gone": v.gone, "root": v.root, "parent": v.parent}
        for v in versions
    ]
    tell(arguments, {"name": arguments.name, "versions": rows}, lambda _: version_lines(rows))


@_action(
    "which replicas belong to the store; add, remove, replace",
    "Show which replicas belong to the store, or change it. A new one is brought up to date before it counts;\n"
    "until then a majority of the old members and a majority of the new ones are needed. Of two changes at once\n"
    "one fails.",
    ("done", "another change is under way, or came first"),
    "examples:\n  laila replicas members\n  laila replicas members add /mnt/disk4\n"
    "  laila replicas members remove laila://node3:7400/store\n"
    "  laila replicas members replace laila://node3:7400/store laila://node4:7400/store --lost\n"
    "  laila replicas members update        record the addresses that the nodes advertise now\n"
    "  laila replicas members resume        finish a change after its process died\n"
    "  laila replicas members cancel        or undo it\n"
    "  laila replicas members renew         let rebuilt members vote on changes again",
    option(
        "[CHANGE...]",
        "without one: show the members",
        metavar="add WHERE | remove WHERE | replace OLD NEW | update | resume | cancel | renew",
    ),
    option(
        "--lost",
        "the removed replica is lost, and is not notified; with renew: a majority has lost its votes",
    ),
)
def members(arguments: argparse.Namespace) -> None:
    change = _change(arguments.change, arguments.lost)
    with _opened(arguments) as store:
        if change is not None:
            change(store)
        found = membership(store.view)
    tell(arguments, found, member_lines)


def _progress(line: str) -> None:
    if sys.stderr.isatty():
        print(line, file=sys.stderr, flush=True)


def _change(words: list[str], lost: bool) -> Callable[[ReplicatedStore], Any] | None:
    """The change of the members that the arguments ask for, or None. Raises BadConfig."""
    verb, places = (words[0], [_where(text, "members") for text in words[1:]]) if words else ("", [])
    match verb, places:
        case "", []:
            return None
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
        f"members {' '.join(words)!r} is no change; write add WHERE, remove WHERE, replace OLD NEW, update, resume, "
        "cancel or renew"
    )


# -- opening ---------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _opened(arguments: argparse.Namespace) -> Iterator[ReplicatedStore]:
    """Open the store of the given replicas for the block. It creates no store and no directory."""
    wheres = _wheres(arguments)
    named = arguments.secret_file
    remote = any(where.startswith(SCHEME) for where in wheres)
    secret = command_secret(named) if remote or is_known(named) else None
    trust = (trust_set(arguments, secret) if arguments.trust else None) or TrustSet.default(secret=secret)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", MembershipDiffers)  # some members are enough to find the others
        try:
            store = ReplicatedStore(
                wheres, trust=trust, secret=secret, timeout=arguments.timeout, background=False, create=False
            )
        except NoStore as error:
            raise NotFound(str(error)) from error
        with store:
            yield store


def _wheres(arguments: argparse.Namespace) -> list[str]:
    """The places of the replicas, without duplicates, with absolute paths."""
    given = arguments.replica or [os.environ.get(ENV, "")]
    source = "--replica" if arguments.replica else ENV
    texts = [text.strip() for one in given for text in one.split(",") if text.strip()]
    if not texts:
        raise BadConfig(f"no replica is named; give --replica WHERE for each, or set {ENV}=WHERE,WHERE,…")
    return list(dict.fromkeys(_where(text, source) for text in texts))


def _where(text: str, source: str) -> str:
    if text.startswith(POOL):
        raise BadConfig(
            f"{source}: {text} names a pool of a running program, which a command does not have; name a node that "
            "serves it, as in laila://node1:7400/store"
        )
    try:
        where = where_of(text)
        node = where.removeprefix(SCHEME).partition("/")[0]
        if where.startswith(SCHEME) and address_of(node) is None:
            raise BadConfig(f"{text} names a node that only its peers know; write {SCHEME}HOST:PORT/STORE")
    except BadConfig as error:
        raise BadConfig(f"{source}: {error}") from error
    return where


def _rate(text: str | None) -> float | None:
    """Bytes per second for a text like `10MB/s`."""
    if text is None:
        return None
    try:
        rate = float(size(text.strip().removesuffix("/s")))
    except BadConfig as error:
        raise BadConfig(f"--rate: {error}; or 10MB/s") from error
    if not rate > 0:
        raise BadConfig(f"--rate {text} moves nothing; give a size above 0, as in 10MB/s")
    return rate


GROUP = group(
    "replicas",
    "Manage the replicas of a ReplicatedStore.\n" + _WHERE,
    _EXAMPLES + "\n\nEvery action has its own --help.",
    [status, verify, repair, scrub, accept, restored, recover, history, members, detach],
)
