"""The streams, files and output of `laila replicas backup` and `laila replicas restore`."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from laila.artifacts import TrustSet, default_identity
from laila.backup.archive import UNSETTLED, BackupSummary, VerifiedBackup
from laila.backup.locations import (
    BackupFolder,
    backups_in,
    generated_name,
    is_generated,
    open_folder,
    prune,
)
from laila.cli.identity import command_policy
from laila.cli.output import ProgressBar, print_result, trust_set, when
from laila.cli.storages import open_storage
from laila.errors import AlreadyPublished, BadConfig, BadValue
from laila.pools.base import Pool
from laila.replication.addresses import is_node
from laila.replication.client import Client
from laila.replication.pool import ReplicatedPool
from laila.system.display.formatting import first_few, plain, size
from laila.system.files.durable_files import reported
from laila.system.keyring import Keyring, command_keyring
from laila.system.secret import is_known, read_secret
from laila.tables.opening import directory_of, open_table

if TYPE_CHECKING:  # the other actions of `laila replicas` start faster without agents and shared stores
    from laila.backup.restore import OnConflict
    from laila.backup.site import Site


class OpenedStore(NamedTuple):
    """A store, and what a command knows of its cluster."""

    client: Client
    trust: TrustSet
    secret: Keyring | None


OpenStore = Callable[[], contextlib.AbstractContextManager[OpenedStore]]
_OpenSite = Callable[[], contextlib.AbstractContextManager[tuple["Site", TrustSet]]]

_PIPE = "-"
_KEEP_USAGE = (
    "--keep needs a number of at least 1, and a directory or an S3 address with a final / as the target"
)
_MAX_LISTED = 20
_INCOMPLETE = ".incomplete"


@contextlib.contextmanager
def _as_job() -> Iterator[None]:
    # A Job is stopped with SIGTERM, and should remove its unfinished file or upload.
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = tempfile.tempdir
    # In a node's container, /tmp is small and counts as memory.
    state = os.environ.get("LAILA_STATE_DIR")
    if state and "TMPDIR" not in os.environ and os.access(state, os.W_OK):
        tempfile.tempdir = state
    try:
        yield
    finally:
        tempfile.tempdir = directory
        signal.signal(signal.SIGTERM, handler)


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


@contextlib.contextmanager
def _open_site(
    arguments: argparse.Namespace, open_store: OpenStore, *, restoring: bool = False
) -> Iterator[tuple[Site, TrustSet]]:
    """Open the storage in --from or --into, or else the replicas."""
    from laila.backup.table_site import ReplicaSite, TableSite
    from laila.backup.volume_site import VolumeSite

    if not arguments.storage:
        with open_store() as store, ReplicatedPool(store.client) as pool:
            yield ReplicaSite(pool, store.trust, store.secret), store.trust
        return
    trust, secret = credentials(arguments, [arguments.storage], restoring=restoring)
    with open_storage(arguments.storage, create=restoring) as storage:
        if (path := directory_of(storage, arguments.locks)) is not None:
            with VolumeSite(path, trust, secret, arguments.locks, create=restoring) as site:
                yield site, trust
        else:
            with command_policy(arguments) as policy, open_table(storage, secret, policy) as table:
                yield TableSite(table, storage if isinstance(storage, Pool) else None, trust, secret), trust


@_as_job()
def back_up(arguments: argparse.Namespace, open_store: OpenStore) -> int:
    """Run `laila replicas backup`, and return its exit code."""
    to_pipe = arguments.target == _PIPE
    if arguments.keep is not None and (to_pipe or arguments.keep < 1):
        raise BadConfig(_KEEP_USAGE)
    open_site = partial(_open_site, arguments, open_store)
    result = _to_pipe(open_site) if to_pipe else _to_folder(open_site, arguments.target, arguments.keep)
    lines = _summary_lines("wrote" if to_pipe else "wrote and verified", result)
    lines += [f"deleted {name}" for name in result["deleted"]]
    with contextlib.redirect_stdout(sys.stderr if to_pipe else sys.stdout):
        print_result(arguments, result, "\n".join(lines))
    if result["missing"]:
        advice = (
            "Pass --trust KEY for each signer that you trust, run `laila secret renew` for those of an earlier secret, "
            "and remove the other names"
        )
        if UNSETTLED in result["missing"].values():
            advice = "Pause the writers of manifests and try again, or use the server's own backup"
        lacking = _listed(result["missing"])
        print(f"laila: the backup is incomplete: it lacks {lacking}. {advice}", file=sys.stderr)
        return 1
    return 0


def _listed(names: Collection[str]) -> str:
    return plain(first_few(list(names), _MAX_LISTED))


def _to_pipe(open_site: _OpenSite) -> dict[str, Any]:
    if sys.stdout.isatty():
        raise BadConfig(
            "standard output is a terminal; redirect it to a file, and use `kubectl exec` without -t, or "
            "`docker compose exec -T`"
        )
    with (
        open_site() as (site, trust),
        ProgressBar("backing up") as bar,
        reported("write to standard output"),
        # With PYTHONUNBUFFERED, `sys.stdout.buffer` may write only a part of its argument.
        open(sys.stdout.fileno(), "wb", closefd=False) as output,
    ):
        return _described(_dump(site, trust, output.write, bar), "standard output") | {"deleted": []}


def _to_folder(open_site: _OpenSite, target: str, keep: int | None) -> dict[str, Any]:
    with open_folder(target) as (folder, name):
        if name and keep:
            raise BadConfig(_KEEP_USAGE)
        with open_site() as (site, trust):
            name = name or generated_name(site.id)
            try:
                summary = _to_file(site, trust, folder, name)
            except AlreadyPublished:
                name += _INCOMPLETE
                summary = _to_file(site, trust, folder, name)
        deleted = prune(folder, summary.store, name, keep) if keep and not summary.missing else []
        return _described(summary, folder.location(name)) | {"deleted": deleted}


def _to_file(site: Site, trust: TrustSet, folder: BackupFolder, name: str) -> BackupSummary:
    """Write a backup to a file.

    Raises AlreadyPublished instead of replacing a backup that may have the only copy of a missing artifact.

    Under a generated name, an incomplete backup would displace such a one later, with `--keep`.
    """
    verify = partial(_verified, location=folder.location(name), trust=TrustSet([default_identity()]))
    with folder.create(name, verify) as write, ProgressBar("backing up") as bar:
        summary = _dump(site, trust, write, bar)
        if (
            summary.missing
            and not name.endswith(_INCOMPLETE)
            and (is_generated(name) or name in folder.names())
        ):
            raise AlreadyPublished(f"{folder.location(name)} is for a complete backup")
        if not (summary.names or summary.missing or is_generated(name)) and name in folder.names():
            raise BadConfig(
                f"there is nothing to back up, so {folder.location(name)} was not replaced; check the address and "
                "the name of the pool, or choose another file"
            )
    return summary


def _dump(site: Site, trust: TrustSet, write: Callable[[Any], object], bar: ProgressBar) -> BackupSummary:
    from laila.backup.dump import Dump

    dump = Dump(site.id, site.keys.signer, trust, write, bar.update)
    site.export(dump)
    return dump.finish()


@_as_job()
def restore(arguments: argparse.Namespace, open_store: OpenStore) -> int:
    """Run `laila replicas restore`, and return its exit code."""
    from laila.backup.restore import restore_backup

    if arguments.keep_existing + arguments.overwrite + arguments.verify_only > 1:
        raise BadConfig("specify only one of --keep-existing, --overwrite and --verify-only")
    on_conflict: OnConflict = (
        "keep" if arguments.keep_existing else "overwrite" if arguments.overwrite else "fail"
    )
    secret = command_keyring(arguments.secret_file) if is_known(arguments.secret_file) else None
    trust = _backup_signers(arguments, secret)
    with _open_source(arguments.source, seekable=not arguments.verify_only) as (file, location):
        backup = _verified(file, location, trust)
        result = _described(backup.summary, location)
        lines = _summary_lines("verified", result)
        if not arguments.verify_only:
            with (
                _open_site(arguments, open_store, restoring=True) as (site, readers),
                ProgressBar("restoring") as bar,
            ):
                counts = asdict(restore_backup(site, backup, readers, on_conflict, bar.update))
            result |= counts
            skipped = counts.pop("skipped")
            lines.append("names: " + ", ".join(f"{count:,} {outcome}" for outcome, count in counts.items()))
            if skipped:
                lines.append(
                    f"{skipped:,} entries were NOT restored; for those, pass the address of a server to --into, or "
                    "replicas to --replica"
                )
    print_result(arguments, result, "\n".join(lines))
    return 0


def _backup_signers(arguments: argparse.Namespace, secret: Keyring | None) -> TrustSet:
    old = [read_secret(Path(arguments.also_accept))] if arguments.also_accept else []
    trust = TrustSet([default_identity()], secret=secret, also_accept=old)
    try:
        return trust.with_keys(*arguments.trust)
    except BadValue as error:
        raise BadConfig(f"--trust: {error}") from error


@contextlib.contextmanager
def _open_source(source: str, *, seekable: bool) -> Iterator[tuple[IO[bytes], str]]:
    """Yield the file of a backup, and its location for messages."""
    if source != _PIPE:
        with open_folder(source) as (folder, name):
            if not name:  # the newest one may be a backup of the empty store that followed a loss
                newest = ", ".join(backups_in(folder)[:_MAX_LISTED]) or "none"
                raise BadConfig(f"name one backup in {folder.location('')}; the newest are: {newest}")
            with folder.open(name) as file:
                yield file, folder.location(name)
        return
    with open(sys.stdin.fileno(), "rb", closefd=False) as pipe:
        if pipe.isatty() or not pipe.peek(1):
            raise BadConfig(
                "standard input is empty or a terminal; redirect a backup to it, and use `kubectl exec -i` or "
                "`docker compose exec -T`"
            )
        if not seekable:
            yield pipe, "standard input"
            return
        with (
            reported(f"buffer the backup in {tempfile.gettempdir()} (TMPDIR)"),
            tempfile.TemporaryFile() as file,
        ):
            shutil.copyfileobj(pipe, file)
            file.seek(0)
            yield file, "standard input"


def _verified(file: IO[bytes], location: str, trust: TrustSet) -> VerifiedBackup:
    with ProgressBar("verifying") as bar:
        return VerifiedBackup(file, location, trust, bar.update)


def _described(summary: BackupSummary, location: str) -> dict[str, Any]:
    fields = (
        "store",
        "revision",
        "started",
        "artifacts",
        "tasks",
        "entries",
        "bytes",
        "signer",
        "missing",
        "notes",
    )
    return {"location": location} | {name: getattr(summary, name) for name in fields}


def _summary_lines(verb: str, summary: dict[str, Any]) -> list[str]:
    return [
        f"{verb} {plain(summary['location'])}",
        f"artifacts: {summary['artifacts']:,}, entries: {summary['entries']:,}, tasks: {summary['tasks']:,}, "
        f"size: {size(summary['bytes'])}",
        f"store: {summary['store'][:8]}, revision: {summary['revision']}, backup started: {when(summary['started'])}",
        f"signer: {summary['signer']}",
        *(plain(f"MISSING {name}: {reason}") for name, reason in summary["missing"].items()),
        *(plain(f"note: {note}") for note in summary["notes"]),
    ]
