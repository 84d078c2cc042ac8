"""`laila artifact ls|get|put|rm|history|revert|prune`: the artifacts in a store, and their versions."""

from __future__ import annotations

import argparse
import contextlib
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from laila.artifacts import Artifact, Version, create_maif, storing
from laila.artifacts.file_writer import FileOutput
from laila.artifacts.layout import MAGIC
from laila.artifacts.signing import agent_id_of
from laila.cli.command import Command, Option, Run, command, option, trust_options
from laila.cli.identity import optional_secret
from laila.cli.output import for_stdout, print_result, show, trust_set, when
from laila.cli.storages import (
    NODES_OPTIONS,
    STORAGE_HELP,
    connected_storage,
    locks_of,
    named_store,
    named_stores,
    no_store,
    open_storage,
    store_option,
    values_on_disk,
)
from laila.errors import ArtifactError, BadConfig, ConditionFailed, NotFound
from laila.system.display.formatting import plain, quantity, size, table
from laila.system.files.durable_files import reported
from laila.system.name_rules import check_name, check_name_prefix
lazy from laila.cli.application_hints import (
    Hint,
    application_hint,
    naming_applications,
    report_empty,
    report_hint,
)
lazy from laila.cli.replicas import names_replica_directories, open_replicas
lazy from laila.connection.opening import Storage, directory_of, open_table
lazy from laila.coordination.table import Table
lazy from laila.replication.addresses import is_node
lazy from laila.stores.base import Store
lazy from laila.stores.listing import ListedArtifact, list_directory, list_table
lazy from laila.stores.shared import SharedArtifactStore
lazy from laila.stores.shared.store_directory import StoreDirectory, has_store

_CODES = """

exit codes: 0 done; 1 it does not exist, is damaged or untrusted, or the write was refused as stale;
2 the storage cannot be reached, or the arguments are invalid."""
_NAME = option("NAME", "the artifact's name")
_KEEP = option("--keep-versions N", "how many replaced versions to keep (default: 10, or as many as it has)")
_LINE = "{:>10}  {:>7}  {:19}  {}"


def _action(summary: str, description: str, examples: str, *own: Option) -> Callable[[Run], Command]:
    return command(
        description + _CODES,
        examples,
        *own,
        store_option(f"replicas, as DIRECTORY,DIRECTORY,…; {STORAGE_HELP}"),
        option("--locks URL", "the lock service of a shared directory, if it has one"),
        *trust_options("file that contains the cluster's secret or a credential (or LAILA_SECRET_FILE)"),
        *NODES_OPTIONS,
        summary=summary,
        failures=(NotFound, ArtifactError, ConditionFailed),
    )


class _Opened(NamedTuple):
    """The storage of a command. Only a command that needs the store opens it, since that may write."""

    storage: Storage | Table
    open_store: Callable[[], Store]


@contextlib.contextmanager
def _open(arguments: argparse.Namespace, *, create: bool = False) -> Iterator[_Opened]:
    keep = getattr(arguments, "keep_versions", None)
    stores = named_stores(arguments)
    if len(stores) > 1 or names_replica_directories(stores[0]):
        with open_replicas(arguments) as replicas:
            yield _Opened(replicas.table, lambda: replicas.open_artifacts(keep_versions=keep))
        return
    secret = optional_secret(arguments)
    trust = trust_set(arguments, secret) if arguments.trust else None
    address = named_store(arguments)
    opening = (
        open_storage(address, create=True)
        if create and not is_node(address)
        else connected_storage(arguments, address)
    )
    with values_on_disk(), opening as storage:
        directory = directory_of(storage)
        if directory is not None and not create and not has_store(directory):
            raise no_store(str(directory))

        def open_store() -> Store:
            locks = locks_of(arguments, storage)
            return SharedArtifactStore(
                storage,
                trust=trust,
                secret=secret,
                locks=locks,
                timeout=arguments.timeout,
                cache_bytes=0,
                keep_versions=keep,
            )

        yield _Opened(storage, open_store)


@contextlib.contextmanager
def _open_store(arguments: argparse.Namespace, *, create: bool = False) -> Iterator[Store]:
    with (
        _open(arguments, create=create) as (storage, open_store),
        naming_applications(storage, optional_secret(arguments)),
        open_store() as store,
    ):
        yield store


@_action(
    "list the artifacts of a store",
    "List the artifacts of a store, with the size, the number and the time of their current versions. Nothing is\n"
    "verified. With --json, each line is one object.",
    "examples:\n  laila artifact ls --store laila://laila:7400/cluster/shop\n  laila artifact ls customer-7. --json",
    option("[PREFIX]", "list only the names that begin with this"),
)
def ls(arguments: argparse.Namespace) -> None:
    prefix = check_name_prefix(arguments.prefix or "")
    with _open(arguments) as (storage, _):
        count = 0
        for count, artifact in enumerate(_listing(arguments, storage, prefix), 1):
            if arguments.json:
                show(_fields_of_listed(artifact))
                continue
            if count == 1:
                print(_LINE.format("SIZE", "VERSION", "SAVED", "NAME"))
            print(_line(artifact))
        if not count:
            finding = f"no artifact begins with {prefix!r}" if prefix else "no artifacts"
            report_empty(arguments, storage, finding, optional_secret(arguments))


def _listing(
    arguments: argparse.Namespace, storage: Storage | Table, prefix: str
) -> Iterator[ListedArtifact]:
    if isinstance(storage, Table):
        yield from list_table(storage, prefix)
    elif (directory := directory_of(storage)) is not None:
        yield from list_directory(StoreDirectory(directory), prefix)
    else:
        with open_table(storage, optional_secret(arguments), create=False) as opened:
            yield from list_table(opened, prefix)


def _fields_of_listed(artifact: ListedArtifact) -> dict[str, Any]:
    return {
        "name": artifact.name,
        "bytes": artifact.size,
        "version": artifact.version,
        "at": artifact.saved,
        "expires": artifact.expires,
    }


def _line(artifact: ListedArtifact) -> str:
    saved = "-" if artifact.saved is None else when(artifact.saved)
    line = _LINE.format(size(artifact.size), artifact.version or "-", saved, plain(artifact.name))
    return line if artifact.expires is None else f"{line}  (expires {when(artifact.expires)})"


@_action(
    "write an artifact, or one of its items, to a file",
    "Verify an artifact, and write its MAIF file, or with --item the content of one item. An earlier version that\n"
    "was only added to has no file of its own, so this command signs the one that it writes.",
    "examples:\n  laila artifact get plan plan.maif --store laila://laila:7400/cluster/shop\n"
    "  laila artifact get plan --version 3 --item 0\n  laila artifact get upload-7 --item 0 report.pdf",
    _NAME,
    option("[FILE]", "the file to write (default: standard output)"),
    option("--version N", "an earlier version, as `laila artifact history` lists them"),
    option("--item N", "the number of an item, as `laila artifact show` lists them"),
)
def get(arguments: argparse.Namespace) -> None:
    to_pipe = arguments.file in (None, "-")
    if to_pipe and arguments.json:
        raise BadConfig("with --json, standard output has the result; name a FILE for the artifact")
    with _open_store(arguments) as store:
        artifact = store.load(arguments.name, version=arguments.version)
        data = storing.signed_bytes(artifact) if arguments.item is None else _item(artifact, arguments.item)
        if to_pipe:
            _write_to_pipe(data)
            return
        with FileOutput(Path(arguments.file)) as output:
            output.write_at(0, [data])
            output.publish(durable=True, before=None)
    result = _fields(arguments.name, artifact.version) | {"file": arguments.file, "bytes": len(data)}
    print_result(
        arguments, result, plain(f"wrote version {artifact.sequence} of {arguments.name} to {arguments.file}")
    )


def _item(artifact: Artifact, index: int) -> memoryview:
    items = storing.item_bytes(artifact)
    if not 0 <= index < len(items):
        raise BadConfig(
            f"--item {index} is out of range; this version has {quantity(len(items), 'item')}, from 0 on"
        )
    return items[index]


def _write_to_pipe(data: memoryview) -> None:
    if sys.stdout.isatty():
        try:
            print(for_stdout(str(data, "utf-8")))
        except UnicodeDecodeError:
            raise BadConfig("this is not text, and standard output is a terminal; name a FILE") from None
        return
    sys.stdout.flush()
    remaining = data
    while remaining:  # with PYTHONUNBUFFERED, a write may take only a part
        remaining = remaining[sys.stdout.buffer.write(remaining) :]
    sys.stdout.buffer.flush()


@_action(
    "store a file as the next version of an artifact",
    "Store a file as the next version of a name. A MAIF file gives its items, and must be intact and signed; any\n"
    "other file becomes one binary item. The version that it replaces is kept.",
    "examples:\n  laila artifact put plan plan.maif --store laila://laila:7400/cluster/shop\n"
    "  laila artifact put upload-7 report.pdf --ttl 30d --exclusive",
    _NAME,
    option("FILE", "the file to store, or - for standard input"),
    option("--ttl SECONDS", "remove the artifact, with all its versions, after this time, such as 90 or 12h"),
    option("--exclusive", "fail if the name exists"),
    _KEEP,
)
def put(arguments: argparse.Namespace) -> None:
    check_name("artifact", arguments.name)
    with values_on_disk(), _input_file(arguments.file) as path:
        artifact = _artifact_of(arguments, path)
        with _open_store(arguments, create=True) as store:
            version = store.save(arguments.name, artifact, exclusive=arguments.exclusive, ttl=arguments.ttl)
    print_result(
        arguments,
        _fields(arguments.name, version),
        plain(f"saved version {version.sequence} of {arguments.name}"),
    )


@contextlib.contextmanager
def _input_file(name: str) -> Iterator[Path]:
    """Yield a regular file with the content of a file or a pipe."""
    if name != "-" and Path(name).is_file():
        yield Path(name)
        return
    if name != "-" and not Path(name).exists():
        raise BadConfig(f"there is no file {name}")
    with tempfile.NamedTemporaryFile(prefix="laila-") as copy:
        with reported(f"read {name}"), contextlib.ExitStack() as stack:
            source = sys.stdin.buffer if name == "-" else stack.enter_context(Path(name).open("rb"))
            shutil.copyfileobj(source, copy)
            copy.flush()
        yield Path(copy.name)


def _artifact_of(arguments: argparse.Namespace, path: Path) -> Artifact:
    with reported(f"read {arguments.file}"):
        with path.open("rb") as file:
            is_artifact = file.read(len(MAGIC)) == MAGIC
        if is_artifact:
            loaded = Artifact.load(path)
            storing.require_valid(loaded)  # any signer will do: the user vouches for the file
            return loaded.copy()
        artifact = create_maif(agent_id_of(arguments.name))
        artifact.add_binary(path, title=path.name if path == Path(arguments.file) else None)
        return artifact


@_action(
    "remove artifacts with all their versions",
    "Remove an artifact with all its versions, or with --prefix all whose names begin with NAME.",
    "examples:\n  laila artifact rm plan --store laila://laila:7400/cluster/shop\n"
    "  laila artifact rm --prefix customer-7.",
    _NAME,
    option("--prefix", "remove every artifact whose name begins with NAME"),
    option("--missing-ok", "succeed if there is none"),
)
def rm(arguments: argparse.Namespace) -> None:
    if arguments.prefix and not arguments.name:
        raise BadConfig("an empty prefix would remove every artifact; name at least one character")
    with _open(arguments) as (storage, open_store):
        try:
            with naming_applications(storage, optional_secret(arguments)), open_store() as store:
                removed = _remove(arguments, store, storage)
        except NotFound as error:
            if not arguments.missing_ok:
                raise
            removed = []
            report_hint(arguments, Hint(error.message))  # the address may be mistyped
    print_result(arguments, {"removed": removed}, f"removed {quantity(len(removed), 'artifact')}")


def _remove(arguments: argparse.Namespace, store: Store, storage: Storage | Table) -> list[str]:
    name = arguments.name
    if not arguments.prefix:
        # The lock of a removal would create a mistyped application.
        if not store.exists(name) and application_hint(storage, optional_secret(arguments)).is_cause:
            raise NotFound(f"there is no artifact {name!r}")
        store.remove(name)
        return [name]
    names = store.names(name)
    if not names:
        raise NotFound(f"no artifact begins with {name!r}")
    for each in names:
        store.remove(each, missing_ok=True)
    return names


@_action(
    "list the versions of an artifact that can be loaded",
    "List the versions of an artifact that the store still has, oldest first.",
    "examples:\n  laila artifact history plan --store laila://laila:7400/cluster/shop",
    _NAME,
)
def history(arguments: argparse.Namespace) -> None:
    with _open_store(arguments) as store:
        versions = store.history(arguments.name)
    listed = [_fields(arguments.name, version) for version in versions]
    rows = [[str(version.sequence), when(version.at), version.root[:16]] for version in versions]
    text = (
        table(["VERSION", "SAVED", "ROOT"], rows) if rows else "this file has no lineage, and so no versions"
    )
    if versions and versions[-1].expires is not None:
        text += f"\nall of them expire at {when(versions[-1].expires)}"
    print_result(arguments, {"name": arguments.name, "versions": listed}, text)


@_action(
    "make an earlier version the current one",
    "Save the items of an earlier version as the next version. The one that it replaces is kept.",
    "examples:\n  laila artifact revert plan 3 --store laila://laila:7400/cluster/shop",
    _NAME,
    option("VERSION", "the earlier version, as `laila artifact history` lists them", type=int),
    _KEEP,
)
def revert(arguments: argparse.Namespace) -> None:
    with _open_store(arguments) as store:
        version = store.revert(arguments.name, arguments.version)
    text = (
        f"saved version {version.sequence} of {arguments.name}, with the items of version {arguments.version}"
    )
    if version.expires is not None:
        text += f"; it expires at {when(version.expires)}"
    print_result(arguments, _fields(arguments.name, version), plain(text))


@_action(
    "free the space of expired artifacts",
    "Delete the artifacts whose ttl has ended, which readers already ignore. Programs that save with a ttl do this\n"
    "too, so run it on a schedule only if their bytes must be gone by a certain time.",
    "examples:\n  laila artifact prune --store laila://laila:7400/cluster/shop",
)
def prune(arguments: argparse.Namespace) -> None:
    with _open(arguments) as (storage, open_store), open_store() as store:
        removed = store.prune()
        if not removed:
            report_hint(arguments, application_hint(storage, optional_secret(arguments)))
    print_result(arguments, {"removed": removed}, f"removed {quantity(len(removed), 'expired artifact')}")


def _fields(name: str, version: Version | None) -> dict[str, Any]:
    if version is None:
        return {"name": name, "version": None, "at": None, "root": None, "expires": None}
    return {
        "name": name,
        "version": version.sequence,
        "at": version.at,
        "root": version.root,
        "expires": version.expires,
    }


ACTIONS = (ls, get, put, rm, history, revert, prune)
