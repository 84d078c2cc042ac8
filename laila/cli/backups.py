"""`laila backup create|verify|restore|restored`: signed backups of any storage, in files, pipes and S3."""

from __future__ import annotations

import argparse
import contextlib
import copy
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import IO, Any

from laila.artifacts import TrustSet, default_identity
from laila.backup.archive import UNSETTLED, BackupReader, BackupSummary, VerifiedBackup
from laila.backup.dump import Dump
from laila.backup.locations import (
    BackupFolder,
    backups_in,
    generated_name,
    is_generated,
    open_folder,
    prune,
)
from laila.backup.restore import restore_backup
from laila.backup.selection import Selection
from laila.backup.site import Site
from laila.backup.table_site import ENTRIES, ReplicaSite, TableSite
from laila.backup.tally import OnConflict
from laila.backup.volume_site import APPLICATIONS, VolumeSite
from laila.cli.application_hints import Hint, application_hint
from laila.cli.command import command, group, option, timeout_option, trust_options
from laila.cli.identity import IDENTITY_OPTION, command_policy
from laila.cli.output import ProgressBar, print_result, when
from laila.cli.replicas import credentials, names_replica_directories, open_replicas
from laila.cli.storages import (
    NODES_OPTIONS,
    REPLICAS,
    STORAGE_HELP,
    application_in,
    connected_storage,
    locks_of,
    named_store,
    named_stores,
    names_pool,
    no_store,
    open_storage,
    require_store,
    store_option,
    values_on_disk,
)
from laila.connection.embedded.address import is_embedded
from laila.connection.node_table import NodeTable
from laila.connection.opening import directory_of, open_table
from laila.errors import AlreadyPublished, BadConfig, BadValue, ConditionFailed, Corrupt, LailaError, NotFound
from laila.peering.policy import Policy
from laila.pools.base import Pool
from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_node
from laila.replication.pool import ReplicatedPool
from laila.replication.served_names import pools_at
from laila.replication.storage.directory import Directory
from laila.stores.shared import SharedArtifactStore
from laila.stores.shared.certificate_file import store_directories
from laila.stores.shared.store_directory import FORMAT, SUFFIX, names_in
from laila.system.display.formatting import first_few, plain, size
from laila.system.files.durable_files import reported
from laila.system.files.paths import expanded
from laila.system.files.privacy import NewPlaces, make_private
from laila.system.name_rules import check_application_name
from laila.trust.keyring import Keyring, command_keyring
from laila.trust.secret import is_known, read_secret

_PIPE = "-"
_KEEP_USAGE = (
    "--keep needs a number of at least 1, and a directory or an S3 address with a final / as the target"
)
_MAX_LISTED = 20
_INCOMPLETE = ".incomplete"
_FAILURES = (NotFound, ConditionFailed, Corrupt)
_HELP = """
Trusted signers are the keys given with --trust and those certified under the cluster's secret, which comes from
--secret-file, LAILA_SECRET_FILE or /run/secrets/laila_secret. Without either, only this node or user is trusted.

exit codes: 0 {0};
1 {1};
2 the storage cannot be reached, or the arguments are invalid."""
_TRUST_OPTIONS = trust_options("file that contains the cluster's secret")
_LOCKS_OPTION = option("--locks URL", "the lock service of a shared directory, if it has one")
_STORAGE_OPTIONS = (
    store_option(f"replicas, as laila://HOST:PORT,…/STORE or DIRECTORY,DIRECTORY,…; {STORAGE_HELP}"),
    _LOCKS_OPTION,
    *_TRUST_OPTIONS,
    IDENTITY_OPTION,
    option("--without-entries", "only artifacts and tasks, as for a directory or stateless nodes"),
    timeout_option(None, "seconds without progress after which a request to replicas fails (default: 30)"),
)
_OFFLINE_CREDENTIALS = (
    "an offline credential that was revoked after the backup may work again; revoke it again with "
    "`laila credential revoke --file`"
)
_UNCERTIFIED = (
    "it was made without a secret or credential that may write, so keep the signer: another machine needs that "
    "for --trust"
)
_SOURCE_OPTIONS = (
    option("SOURCE", "a file, s3://BUCKET/KEY, or - for standard input"),
    option(
        "--also-accept FILE", "the secret at the time of the backup, if it has changed; or --trust its signer"
    ),
)


@contextlib.contextmanager
def _as_job() -> Iterator[None]:
    # A Job is stopped with SIGTERM, and should remove its unfinished file or upload.
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with values_on_disk():
            yield
    finally:
        signal.signal(signal.SIGTERM, handler)


@contextlib.contextmanager
def _open_site(arguments: argparse.Namespace, *, restoring: bool = False) -> Iterator[tuple[Site, TrustSet]]:
    """Open the storage in --store, and yield it with the signers that the command trusts."""
    store, *others = named_stores(arguments)
    if arguments.locks is not None and (others or is_node(store) or names_replica_directories(store)):
        raise BadConfig("only a shared directory has a lock service; leave out --locks")
    opening: Callable[..., contextlib.AbstractContextManager[tuple[Site, TrustSet]]]
    if others or names_replica_directories(store):
        opening = _open_replicas
    elif is_node(store):
        opening = _open_nodes
    else:
        opening = _open_directory_or_pool
    with opening(arguments, restoring=restoring) as (site, trust):
        if not restoring and not site.exists():
            raise NotFound(_hint(site).explain(no_store(site.location).message))
        yield site.without_entries() if arguments.without_entries and not restoring else site, trust


def _hint(site: Site) -> Hint:
    return application_hint(site.table) if isinstance(site, TableSite) else Hint()


@contextlib.contextmanager
def _open_target(arguments: argparse.Namespace) -> Iterator[tuple[Site, TrustSet]]:
    """Open the storage of a restore. If that is new and on this machine, it is as private as the backup."""
    with reported("read the target of the restore"):
        new = NewPlaces(path for store in named_stores(arguments) for path in _local_paths(store))
    with _open_site(arguments, restoring=True) as opened:
        with reported("make the target of the restore private"):
            new.close_to_others()
        yield opened


def _local_paths(store: str) -> list[Path]:
    """Return the directories or the file that a value of --store names."""
    if is_node(store) or is_embedded(store):  # an embedded store exists, and is private
        return []
    if names_replica_directories(store):
        return [Path(name.strip()) for name in store.removeprefix(REPLICAS).split(",") if name.strip()]
    if not names_pool(store):
        return [Path(store)]
    kind, _, place = store.partition("?application=")[0].partition(":")
    return [expanded(place)] if kind in ("filesystem", "sqlite") else []


@contextlib.contextmanager
def _open_replicas(
    arguments: argparse.Namespace, *, restoring: bool, may_create: bool = True
) -> Iterator[tuple[Site, TrustSet]]:
    with (
        open_replicas(arguments, restoring=restoring, create=restoring and may_create) as store,
        ReplicatedPool(store.client) as pool,
    ):
        site: Site = ReplicaSite(pool, store.trust, store.secret, store.address)
        if store.application:
            site = site.application(store.application)
        yield site, store.trust


@contextlib.contextmanager
def _open_nodes(arguments: argparse.Namespace, *, restoring: bool) -> Iterator[tuple[Site, TrustSet]]:
    """Open a pool of nodes or their replicas, whichever the address names."""
    store = named_store(arguments)
    address = NodesAddress.parse(store, DEFAULT_POOL)
    trust, secret = credentials(arguments, [store], restoring=restoring)
    with command_policy(arguments) as policy:
        pool = pools_at(address, secret, policy.communication, arguments.timeout).get(address.name)
    if pool is None:
        with _open_replicas(arguments, restoring=restoring) as opened:
            yield opened
        return
    if pool.replica and not arguments.without_entries:
        on_replicas = copy.copy(arguments)
        on_replicas.store = [str(replace(address, name=pool.replica))]
        # The address may have only one of the nodes, which create their store by themselves.
        with _open_replicas(on_replicas, restoring=restoring, may_create=False) as opened:
            yield opened
        return
    whole = replace(address, application="")
    with (
        command_policy(arguments) as policy,
        open_table(str(whole), secret, policy, create=restoring) as table,
    ):
        entries_at = ""
        if not (restoring or arguments.without_entries) and _has_entries(address, secret, policy):
            application = f"?application={address.application}" if address.application else ""
            entries_at = f"{pool.kind}:PLACE{application} with the PLACE of LAILA_POOLS"
        site: Site = TableSite(table, None, trust, secret, entries_at)
        if address.application:
            site = site.application(address.application)
        yield site, trust


def _has_entries(address: NodesAddress, secret: Keyring | None, policy: Policy) -> bool:
    with NodeTable.open(address, secret, policy) as table:
        owners = table.entry_owners()
    return address.application in owners if address.application else bool(owners)


@contextlib.contextmanager
def _open_directory_or_pool(
    arguments: argparse.Namespace, *, restoring: bool
) -> Iterator[tuple[Site, TrustSet]]:
    trust, secret = credentials(arguments, [], restoring=restoring)
    with open_storage(named_store(arguments), create=restoring) as storage:
        if (path := directory_of(storage, arguments.locks)) is not None:
            with VolumeSite(path, trust, secret, locks_of(arguments, storage), create=restoring) as site:
                yield site, trust
        else:
            assert isinstance(storage, Pool)
            # A pool of entries has no id. With its address alone, --keep would take a lost pool and its successor
            # for the same one.
            needs_id = restoring or (bool(arguments.keep) and storage.count() > 0)
            with open_table(storage, create=needs_id) as table:
                yield TableSite(table, storage, trust, secret), trust


@command(
    "Write a signed backup while the storage is in use. Of replicas, it is one revision, and needs a quorum. A file\n"
    "or S3 object appears only when it is finished, and is read back and verified. The backup is not encrypted.\n"
    "It has all applications, unless the address names one. Nodes export entries only of a replicated pool.\n"
    "Untrusted or oversized data is left out and named. Such a backup deletes no other, and gets the suffix\n"
    ".incomplete if its name is generated or taken.\n"
    + _HELP.format("the backup is complete", "it lacks names, there is no store, or verification failed"),
    "examples:\n  laila backup create laila.backup --store laila://node1:7400,node2:7400/store\n"
    "  laila backup create /backups/ --keep 14 --store /mnt/shared/jobs\n"
    "  laila backup create 's3://bucket/laila/?endpoint=https://s3.example.org&region=us-east-1'\n"
    "  (umask 077; kubectl exec laila-0 -- laila backup create - >laila.backup)",
    option(
        "TARGET",
        "a file, s3://BUCKET/KEY, or - for standard output; in a directory, or after a final /, the backup is named "
        "laila-TIME-STORE.backup",
    ),
    option("--keep N", "afterwards delete all but this store's N newest backups in that directory"),
    *_STORAGE_OPTIONS,
    summary="write the artifacts, tasks and entries of any storage to a file or to S3",
    failures=_FAILURES,
)
@_as_job()
def create(arguments: argparse.Namespace) -> int:
    to_pipe = arguments.target == _PIPE
    if arguments.keep is not None and (to_pipe or arguments.keep < 1):
        raise BadConfig(_KEEP_USAGE)
    result = _to_pipe(arguments) if to_pipe else _to_folder(arguments)
    lines = _summary_lines("wrote" if to_pipe else "wrote and verified", result)
    lines += [f"deleted {name}" for name in result["deleted"]]
    with contextlib.redirect_stdout(sys.stderr if to_pipe else sys.stdout):
        print_result(arguments, result, "\n".join(lines))
    if result["missing"]:
        advice = (
            "The MISSING lines say why. Pass --trust KEY for each signer that you trust, renew those of an earlier "
            "secret (see `laila secret renew --help`), and remove damaged names"
        )
        if UNSETTLED in result["missing"].values():
            advice = "Pause the writers of manifests and try again, or use the server's own backup"
        if ENTRIES in result["missing"]:
            advice = "The MISSING line says what to do"
        lacking = _listed(result["missing"])
        print(f"laila: the backup is incomplete: it lacks {lacking}. {advice}", file=sys.stderr)
        return 1
    return 0


def _listed(names: Collection[str]) -> str:
    return plain(first_few(list(names), _MAX_LISTED))


def _to_pipe(arguments: argparse.Namespace) -> dict[str, Any]:
    if sys.stdout.isatty():
        raise BadConfig(
            "standard output is a terminal; redirect it to a file, and use `kubectl exec` without -t, or "
            "`docker compose exec -T`"
        )
    make_private(sys.stdout, "standard output")
    with (
        _open_site(arguments) as (site, trust),
        ProgressBar("backing up") as bar,
        reported("write to standard output"),
        # With PYTHONUNBUFFERED, `sys.stdout.buffer` may write only a part of its argument.
        open(sys.stdout.fileno(), "wb", closefd=False) as output,
    ):
        return _described(_dump(site, trust, output.write, bar), "standard output") | {"deleted": []}


def _to_folder(arguments: argparse.Namespace) -> dict[str, Any]:
    keep = arguments.keep
    with open_folder(arguments.target) as (folder, name):
        if name and keep:
            raise BadConfig(_KEEP_USAGE)
        with _open_site(arguments) as (site, trust):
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
    verify = partial(_verify, location=folder.location(name), trust=TrustSet([default_identity()]))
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
    dump = Dump(site.id, site.keys.signer, trust, write, bar.update)
    site.export(dump)
    return dump.finish()


@command(
    "Read a whole backup, and check its signature and its content. This needs no storage.\n"
    + _HELP.format("the backup is intact", "it is damaged"),
    "examples:\n  laila backup verify laila.backup\n  laila backup verify - --also-accept old-secret <laila.backup",
    *_SOURCE_OPTIONS,
    *_TRUST_OPTIONS,
    summary="check that a backup is intact and trusted",
    failures=_FAILURES,
)
@_as_job()
def verify(arguments: argparse.Namespace) -> None:
    trust = _backup_signers(arguments)
    with _open_source(arguments.source, seekable=False) as (file, location):
        result = _described(_verify(file, location, trust), location)
    print_result(arguments, result, "\n".join(_summary_lines("verified", result)))


@command(
    "Verify a backup, then write its artifacts, tasks and entries, with their signatures and version numbers. If the\n"
    "listed replicas are blank, they become the members of a new store; there may be any number of them. One blank\n"
    "directory becomes a shared directory, or with replicas:DIR a replica. If the storage has another version of\n"
    "any of the backup's names, nothing is written until you choose what happens to those. Names that are not in the\n"
    "backup stay as they are. After an interruption, run the command again. A new or empty directory is closed to\n"
    "other users, except for a group that could write there.\n"
    + _HELP.format(
        "all of it is in the storage",
        "the backup is damaged, the storage has other versions of its names, or it cannot hold some of them",
    ),
    "examples:\n  laila backup restore laila.backup --store postgresql://laila@db/laila\n"
    "  laila backup restore laila.backup --only plan --overwrite --store laila://node1:7400/cluster/shop\n"
    "  laila backup restore laila.backup --application shop --as shop-copy --store laila://node1:7400/cluster\n"
    "  laila backup restore s3://bucket/laila.backup --also-accept old-secret\n"
    "  kubectl exec -i laila-0 -- laila backup restore - <laila.backup",
    *_SOURCE_OPTIONS,
    option("--keep-existing", "leave the names of which the storage has another version as they are"),
    option("--overwrite", "save the backup's content as the next version of those names"),
    option(
        "--only NAME",
        "restore only the artifact, task or entry with this name; may be repeated",
        action="append",
        default=[],
    ),
    option("--application NAME", "restore only this application of the backup"),
    option("--as NAME", "the name that it gets, unless --store names one (default: its own)", dest="renamed"),
    *_STORAGE_OPTIONS,
    summary="write a backup into a new or existing storage",
    failures=_FAILURES,
)
@_as_job()
def restore(arguments: argparse.Namespace) -> int:
    on_conflict = _on_conflict(arguments)
    named_stores(arguments)  # report a mistake before the whole backup is read
    trust = _backup_signers(arguments)
    with _open_source(arguments.source, seekable=True) as (file, location):
        with ProgressBar("verifying") as bar:
            backup = VerifiedBackup(file, location, trust, bar.update)
        selection = _selection(arguments, backup)
        with _open_target(arguments) as (site, readers), ProgressBar("restoring") as bar:
            entries = not arguments.without_entries
            report = restore_backup(
                site, backup, readers, on_conflict, bar.update, entries=entries, selection=selection
            )
    counts = asdict(report)
    result = _described(backup.summary, location) | counts
    lines = _summary_lines("verified", result)
    skipped = counts.pop("skipped")
    unfit = counts.pop("unfit")
    revived = counts.pop("credentials")
    if not counts["expired"]:
        del counts["expired"]
    lines.append("names: " + ", ".join(f"{count:,} {outcome}" for outcome, count in counts.items()))
    applications = result["applications"] if selection.application is None else [selection.target]
    if applications and applications[0]:
        lines.append(_application_hint(named_stores(arguments), applications[0]))
    if revived:
        lines.append(
            f"credentials that are VALID: {', '.join(revived)}. Revoke each one again that you have revoked since "
            f"{when(result['started'])}; see `laila credential list`"
        )
    if selection.application is None and is_node(named_stores(arguments)[0]):
        lines.append(_OFFLINE_CREDENTIALS)
    lines += [plain(f"NOT RESTORED {name}: {reason}") for name, reason in unfit.items()]
    if skipped:
        lines.append(f"{skipped:,} entries were NOT restored")
    print_result(arguments, result, "\n".join(lines))
    problems = [f"this storage cannot hold {_listed(unfit)}"] if unfit else []
    if skipped and entries:
        problems.append(
            "entries need the address of a server or of replicas in --store, or pass --without-entries"
        )
    if problems:
        print(f"laila: the restore is incomplete: {'; '.join(problems)}", file=sys.stderr)
        return 1
    return 0


def _selection(arguments: argparse.Namespace, backup: VerifiedBackup) -> Selection:
    """Return what to restore. If the address names an application, that is the target, and by default the source."""
    addressed = application_in(named_stores(arguments)[0])
    source = arguments.application
    if arguments.renamed is not None and (source is None or addressed):
        raise BadConfig(
            "--as needs --application, and an address in --store that names no application; for a backup of one "
            "application, leave out both, and end that address with the new name"
        )
    if source is None:
        if not arguments.only:
            return Selection()
        source = addressed if addressed in backup.artifact_digests else ""
    else:
        check_application_name(source)
    target = source if arguments.renamed is None else check_application_name(arguments.renamed)
    return Selection(source, "" if addressed else target, frozenset(arguments.only))


def _application_hint(stores: list[str], application: str) -> str:
    """Say how a program reaches one of the restored applications. The address itself may have a password."""
    store = stores[0]
    if is_embedded(store):
        way = f"?application={application} after the directory"
    elif len(stores) > 1 or is_node(store) or names_replica_directories(store):
        way = f"/{application} after the name of the pool"
    elif names_pool(store):
        way = f"the option application={application}"
    else:
        way = f"the subdirectory {APPLICATIONS}/{application}"
    return f"each application has its own address: that of {application} has {way}"


def _on_conflict(arguments: argparse.Namespace) -> OnConflict:
    if arguments.keep_existing and arguments.overwrite:
        raise BadConfig("specify only one of --keep-existing and --overwrite")
    if arguments.keep_existing:
        return "keep"
    return "overwrite" if arguments.overwrite else "fail"


def _backup_signers(arguments: argparse.Namespace) -> TrustSet:
    secret = command_keyring(arguments.secret_file) if is_known(arguments.secret_file) else None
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


def _verify(file: IO[bytes], location: str, trust: TrustSet) -> BackupSummary:
    with ProgressBar("verifying") as bar:
        return BackupReader(file, location).verify(trust, bar.update)


def _described(summary: BackupSummary, location: str) -> dict[str, Any]:
    fields = (
        "store",
        "revision",
        "started",
        "artifacts",
        "earlier_versions",
        "tasks",
        "entries",
        "applications",
        "bytes",
        "signer",
        "missing",
        "notes",
    )
    described = {"location": location} | {name: getattr(summary, name) for name in fields}
    if not summary.certificate:
        described["notes"] = [*summary.notes, _UNCERTIFIED]
    return described


def _summary_lines(verb: str, summary: dict[str, Any]) -> list[str]:
    return [
        f"{verb} {plain(summary['location'])}",
        f"artifacts: {summary['artifacts']:,}, entries: {summary['entries']:,}, tasks: {summary['tasks']:,}, "
        f"size: {size(summary['bytes'])}",
        *([f"earlier versions: {summary['earlier_versions']:,}"] if summary["earlier_versions"] else []),
        *([f"applications: {_listed(summary['applications'])}"] if summary["applications"] else []),
        f"store: {summary['store'][:8]}, revision: {summary['revision']}, backup started: {when(summary['started'])}",
        f"signer: {summary['signer']}",
        *(plain(f"MISSING {name}: {reason}") for name, reason in summary["missing"].items()),
        *(plain(f"note: {note}") for note in summary["notes"]),
    ]


@command(
    "Readers refuse versions that are older than those they have seen. After a volume or a server has been\n"
    "restored by its own means, this command writes a signed record that makes all readers accept the older\n"
    "versions. Run it once for each volume or pool; `laila backup restore` does that by itself. The readers must\n"
    "trust the key of this node or user, for example because LAILA_SECRET_FILE names the cluster's secret.",
    "example:\n  laila backup restored --store /mnt/shared/artifacts\n\nexit codes: 0 done, 2 an error",
    store_option(f"a volume with several stores, {STORAGE_HELP}"),
    _LOCKS_OPTION,
    option(
        "--secret-file FILE", "file that contains the cluster's secret or a credential (or LAILA_SECRET_FILE)"
    ),
    *NODES_OPTIONS,
    summary="record that a volume or a server was restored without laila",
    failures=(),
)
def restored(arguments: argparse.Namespace) -> None:
    named = named_store(arguments)
    secret = Path(arguments.secret_file) if arguments.secret_file else None
    errors: list[Exception] = []
    volume = None if names_pool(named) else directory_of(named)
    places = [named] if volume is None else list(map(str, _shared_stores(volume, errors)))
    for place in places:
        try:
            with connected_storage(arguments, place) as storage:
                if volume is None:
                    require_store(storage, secret)
                with SharedArtifactStore(storage, locks=locks_of(arguments, storage), secret=secret) as store:
                    store.restored()
        except LailaError as error:
            errors.append(error)
        else:
            message = f"every reader accepts the versions in {store.shared_path} from now on"
            print_result(arguments, {"restored": store.shared_path}, message)
    if errors:
        raise BadConfig("; ".join(map(str, errors)))


def _shared_stores(volume: Path, errors: list[Exception]) -> list[Path]:
    """Return the directories of the shared stores on a volume. Raises BadConfig if there is none."""
    if volume.is_dir() and not names_in(volume, checked=False):  # a store that starts over
        return [volume]
    stores = [
        directory
        for directory in store_directories(volume, errors.append)
        if (directory / FORMAT).exists() or names_in(directory, SUFFIX)
        if Directory(directory).stored_identity() is None
    ]
    if not stores and not errors:
        raise BadConfig(
            f"there is no shared store in {volume}; specify its directory or its volume, or for replicas run "
            "`laila replicas recover`"
        )
    return stores


GROUP = group(
    "backup",
    "Back up a shared directory, a pool or replicas, and restore the backup into any of them.",
    "examples:\n  laila backup create laila.backup --store laila://node1:7400,node2:7400/store\n"
    "  laila backup verify laila.backup\n  laila backup restore laila.backup --store postgresql://laila@db/laila\n\n"
    "Every action has its own --help.",
    [create, verify, restore, restored],
)
