"""`laila memorize`, `remember`, `forget` and `ls`: work on a node's memory from a shell.

The command acts as a short-lived peer: it creates a policy, links to the node with the shared secret, sends its
request, and closes the link.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import json
import math
import os
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

from laila.cli import large_values
from laila.cli.application_hints import Hint, application_hint, report_hint
from laila.cli.command import command, option, timeout_option
from laila.cli.identity import IDENTITY_OPTION, command_connection, command_policy
from laila.cli.output import address_of, for_stdout, print_result, show
from laila.cli.storages import STORE_ENV, values_on_disk
from laila.codec import Buffer, Encoded, msgpack_head, nbytes_of
from laila.codec.decoder import BYTEARRAY_BUFFER, BYTES_BUFFER
from laila.connection.embedded.address import is_embedded
from laila.errors import (
    AccessDenied,
    BadConfig,
    DeadlineExceeded,
    EntryNotFound,
    LailaError,
    Unreachable,
    UnsupportedType,
)
from laila.net.limits import memory
from laila.net.link_future import LinkFuture
from laila.pools import EntryKey
from laila.pools.entries import (
    MAX_HEAD,
    Entry,
    bytes_payload,
    constant,
    packed_payload,
    payload,
    record_header,
    with_bytes_payload,
    with_packed_payload,
)
from laila.pools.ids import is_uuid, nickname_id
from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_node
from laila.system.display import formatting
from laila.system.files.durable_files import reported
from laila.system.files.extents import BLOCK
from laila.system.host_port import ListenAddress
from laila.system.memory import buffers
from laila.system.memory.scratch import Scratch
from laila.system.memory.spool import Spool
from laila.trust.keyring import command_keyring

MAX_ARRAY = 10_000
"""The maximum number of array items to print. For a larger array, only the type and shape are printed."""


_DECODED_SIZE = 32
"""Bytes of memory that one byte of msgpack may take once it is decoded and formatted."""
_LARGE_BYTES = b"|".join(
    re.escape(b"\x93" + msgpack_head.pack(tag.packed)) for tag in (BYTES_BUFFER, BYTEARRAY_BUFFER)
)
"""Matches a reference to large bytes in a head: a list of three that begins with one of these marks."""


def _new_entry(arguments: argparse.Namespace, scratch: Scratch) -> Entry:
    """The entry to memorize, from the command line, a file or (`-`) standard input. Raises BadConfig."""
    if (arguments.value is None) == (arguments.file is None):
        raise BadConfig("pass the value either as an argument or with --file (- for standard input)")
    where = "standard input" if arguments.file == "-" else arguments.file or "the value"
    entry_of = partial(constant, nickname=arguments.nickname, ttl=arguments.ttl)
    blocks = iter([arguments.value.encode()]) if arguments.file is None else _blocks(arguments.file)
    beginning = b"".join(islice(blocks, MAX_HEAD // BLOCK))
    encoding = "utf-8" if arguments.text else "utf-8-sig"  # a text is stored as it is
    try:
        if len(beginning) < MAX_HEAD:
            if arguments.bytes:
                return entry_of(beginning)
            text = beginning.decode(encoding)
            return entry_of(text if arguments.text else json.loads(text))
        content = chain(large_values.windows(memoryview(beginning)), blocks)
        if arguments.bytes:
            return with_bytes_payload(entry_of(None), _in_place(arguments.file) or scratch.collect(content))
        pack = large_values.pack_text if arguments.text else large_values.pack_json
        return with_packed_payload(
            entry_of(None), pack(large_values.decoded(content, encoding=encoding), scratch.collect)
        )
    except LailaError:
        raise
    except UnicodeDecodeError as error:
        raise BadConfig(f"{where} is not valid UTF-8; add --bytes to store it as bytes") from error
    except (ValueError, RecursionError) as error:
        raise BadConfig(
            f"{where} is not valid JSON ({error}); quote a string like '\"text\"', or add --text or --bytes"
        ) from error


def _blocks(file: str) -> Iterator[bytes]:
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if file == "-" else Path(file).open("rb") as opened:
            while block := opened.read(BLOCK):
                yield block
    except OSError as error:
        raise BadConfig(f"{file} cannot be read: {error.strerror}") from error


def _in_place(file: str) -> Buffer | None:
    """Return a large regular file as a buffer that the link reads while it sends, so that it needs no copy."""
    path = Path(file)
    with reported(f"read {file}"):
        if file == "-" or not path.is_file():
            return None
        with path.open("rb") as opened:
            size = os.fstat(opened.fileno()).st_size
            return Spool(path.parent, 0).adopt(opened.fileno(), size).content.as_buffer()


def plain(value: Any) -> Any:
    """Convert `value` to JSON types. Other types become `{"$type": NAME, …}`."""
    if value is None or isinstance(value, bool | str) or type(value) is int:
        return value
    if type(value) is float:
        return value if math.isfinite(value) else {"$type": "float", "value": repr(value)}
    if type(value) is list:
        return [plain(item) for item in value]
    if type(value) is dict:
        return _mapping(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return {"$type": "bytes", "base64": base64.b64encode(value).decode("ascii")}
    if isinstance(value, dict):
        return {"$type": type(value).__name__, "value": _mapping(value)}
    if isinstance(value, tuple | set | frozenset | deque):
        return {"$type": type(value).__name__, "value": [plain(item) for item in value]}
    if hasattr(value, "dtype") and hasattr(value, "tolist"):
        return _array(value)
    return {"$type": type(value).__name__, "value": str(value)}


def _mapping(value: dict[Any, Any]) -> Any:
    if all(isinstance(key, str) for key in value) and "$type" not in value:
        return {key: plain(item) for key, item in value.items()}
    return {"$type": "dict", "items": [[plain(key), plain(item)] for key, item in value.items()]}


def _array(value: Any) -> dict[str, Any]:
    description = {"$type": type(value).__name__, "dtype": str(value.dtype), "shape": list(value.shape)}
    if math.prod(value.shape) <= MAX_ARRAY:
        with contextlib.suppress(RuntimeError):  # a sparse tensor has no list
            description["value"] = plain(value.tolist())
    return description


def readable(value: Any) -> str:
    """Format a value for display: strings unchanged, JSON values as JSON, and anything else as its Python repr."""
    if isinstance(value, str):
        return value
    shown = plain(value)
    if "$type" in repr(shown):
        return repr(value)
    return json.dumps(shown, ensure_ascii=False, indent=None if len(repr(shown)) < 100 else 2)


_ADDRESS_HELP = """
An application's entries are at --store or LAILA_STORE, as for `laila.connect`.
The memory of one node is at --node, LAILA_NODE or LAILA_LISTEN, and by default at 127.0.0.1:7400.
The secret is read from --secret-file or LAILA_SECRET_FILE, by default /run/secrets/laila_secret.
"""
_COMMON = (
    option("--store ADDRESS", "the address of a pool: on nodes, in PostgreSQL or in S3"),
    option("--node HOST:PORT", "the node to connect to"),
    option("--secret-file FILE", "file that contains the node's secret"),
    IDENTITY_OPTION,
    option("--pool NICK", "the pool's nickname (default: the node's default pool)"),
    option("--at PEER", "forward the request through the node to this peer (name or id)"),
    timeout_option(10.0, "time to wait for a response, or for progress with a large value"),
)
_NODE_VARIABLES = ("LAILA_NODE", "LAILA_CONFIG", "LAILA_PEERS", "LAILA_POOLS", "LAILA_REPLICAS")
"""They name a node, or show that the command runs beside one, whose LAILA_STORE is meant for `laila backup`."""
_NICKNAME = option("--nickname NAME", "the entry's nickname, instead of its id")


def _bytes_or_text(parser: argparse.ArgumentParser) -> None:
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--bytes", action="store_true", help="store it as bytes, without parsing it as JSON")
    kind.add_argument("--text", action="store_true", help="store it as text, without parsing it as JSON")


def _store(arguments: argparse.Namespace) -> str:
    """Return the address of the pool, or "" if the command works on one node. Raises BadConfig."""
    names_place = arguments.pool or arguments.at
    if arguments.store and (arguments.node or names_place):
        raise BadConfig("--store names the nodes and the pool; leave out --node, --pool and --at")
    store = os.environ.get(STORE_ENV, "").strip()
    if arguments.store or arguments.node or not store:
        return str(arguments.store or "")
    if any(map(os.environ.get, _NODE_VARIABLES)) and not _names_application(store):
        return ""
    if names_place or os.environ.get("LAILA_NODE"):
        raise BadConfig(
            f"{STORE_ENV} names a pool, but --pool, --at and LAILA_NODE are for the memory of one node; pass --store "
            "or --node to say which you mean"
        )
    if "://" not in store and not is_embedded(store):
        raise BadConfig(
            f"{STORE_ENV} is neither the address of a pool nor an embedded store, and another directory has no "
            "entries; pass --store or --node"
        )
    return store


def _names_application(store: str) -> bool:
    if is_node(store):
        return bool(NodesAddress.parse(store, DEFAULT_POOL).application)
    return "application=" in store


@contextlib.contextmanager
def _peer(arguments: argparse.Namespace) -> Iterator[Any]:
    """A connection to the store, or a proxy for the node or its peer `--at`. It is closed at the end of the block."""
    with _connect(arguments) as peer:
        try:
            yield peer
        except EntryNotFound as error:
            error.message = _hint(arguments, peer).explain(error.message)
            raise


def _hint(arguments: argparse.Namespace, peer: Any) -> Hint:
    """Return what may be wrong with the application of the chosen pool."""
    if _store(arguments):
        return application_hint(peer)
    if arguments.at or not arguments.pool:  # no address leads to these pools
        return Hint()
    try:
        connection = command_connection(arguments, f"laila://{_node(arguments)}/{arguments.pool}")
    except BadConfig:  # nor to one with such a nickname
        return Hint()
    with connection:
        return application_hint(connection)


def _node(arguments: argparse.Namespace) -> ListenAddress:
    return address_of("node", arguments.node, ("LAILA_NODE", "LAILA_LISTEN"), "127.0.0.1:7400").reachable()


@contextlib.contextmanager
def _connect(arguments: argparse.Namespace) -> Iterator[Any]:
    if store := _store(arguments):
        with command_connection(arguments, store) as connection:
            yield connection
        return
    address = _node(arguments)
    secret = command_keyring(arguments.secret_file)
    with command_policy(arguments) as policy:
        try:
            peer_id = policy.communication.add_tcpip_peer(
                address.host, address.port, secret, timeout=arguments.timeout
            )
        except Unreachable as error:
            raise Unreachable(f"{error.message}; is the node running, and is --node correct?") from error
        peer = policy.peers[peer_id]
        yield peer.at(arguments.at) if arguments.at else peer


def _await(call: Any, timeout: float) -> None:
    """Wait until a call has ended. It may take longer than `timeout` while it makes progress."""
    while True:
        before = call.progress, call.progressed_at
        try:
            call.finish(timeout)
        except DeadlineExceeded:
            if before == (call.progress, call.progressed_at):
                raise
        else:
            return


def _finish(call: LinkFuture, timeout: float) -> Any:
    _await(call, timeout)
    return call.result


def _selection(arguments: argparse.Namespace) -> dict[str, Any]:
    """The chosen entries and pool, as keyword arguments of a verb."""
    ids = arguments.id if isinstance(arguments.id, list) else [arguments.id] if arguments.id else []
    if bool(ids) == bool(arguments.nickname):
        raise BadConfig("specify the entry either by its id or with --nickname")
    selection: dict[str, Any] = {"nickname": arguments.nickname} if arguments.nickname else {"entry_ids": ids}
    return {**selection, "pool_nickname": arguments.pool}


@command(
    "Store a value in a pool, and print its id.\n" + _ADDRESS_HELP,
    """examples:
  laila memorize '{"a": [1, 2]}' --pool durable
  laila memorize 42 --nickname answer --store laila://laila:7400/cluster/shop
  laila memorize 42 --nickname answer --node node2:7400 --secret-file secret
  laila memorize --file photo.jpg --bytes
  date | laila memorize --file - --text""",
    option("[JSON]", "the value, as JSON", dest="value"),
    option("--file FILE", "read the value from FILE; - is standard input"),
    _bytes_or_text,
    option("--nickname NAME", "give the entry a nickname; its id is derived from the nickname"),
    option("--ttl SECONDS", "let the entry expire after this time"),
    *_COMMON,
)
def memorize(arguments: argparse.Namespace) -> None:
    with values_on_disk() as scratch:
        entry = _new_entry(arguments, scratch)
        with _peer(arguments) as peer:
            _finish(peer.memorize(entries=entry, pool_nickname=arguments.pool), arguments.timeout)
    result = {"id": entry.global_id, "nickname": arguments.nickname, "pool": arguments.pool}
    print_result(arguments, result, entry.global_id)


@command(
    "Print a stored value.\n" + _ADDRESS_HELP,
    """examples:
  laila remember f69bf63a-dc0f-5a54-a7bc-92438d0f83df --pool durable
  laila remember --nickname answer --at node3
  laila remember --prefix config/ --json
  laila remember --nickname photo --bytes > photo.jpg""",
    option("[ID]", "the entry's id"),
    _NICKNAME,
    option(
        "--prefix PREFIX", "print a line for each entry whose nickname begins with this: its name and value"
    ),
    option("--bytes", "write a bytes or string value unchanged, without a newline"),
    *_COMMON,
)
def remember(arguments: argparse.Namespace) -> None:
    if arguments.prefix is not None:
        _remember_prefix(arguments)
        return
    with values_on_disk():
        with _peer(arguments) as peer:
            answer = _finish(peer.remember(**_selection(arguments)), arguments.timeout)
        entry = answer if arguments.nickname else answer[0]  # a list of ids is answered with a list
        if entry.record.nbytes > MAX_HEAD and _print_in_pieces(arguments, entry.record):
            return
        _require_memory(entry.record)
        value = _decoded(entry.record)
        if arguments.bytes:
            _write_raw(value)
        else:
            print_result(arguments, {"value": plain(value), "type": type(value).__name__}, readable(value))


def _remember_prefix(arguments: argparse.Namespace) -> None:
    """Print the entries as they arrive, so that any number of them fits into memory."""
    from laila.entries import prefix_calls  # the other calls do not need it

    if arguments.id or arguments.nickname or arguments.bytes:
        raise BadConfig("--prefix prints several entries; leave out the id, --nickname and --bytes")
    opening = '{"entries": ['
    count = 0
    unreadable = 0

    def print_entries(records: dict[str, Encoded]) -> None:
        nonlocal count, unreadable
        for key, record in records.items():
            _require_memory(record)
            nickname = record_header(record).nickname
            name = formatting.plain(nickname or key)
            try:
                value = _decoded(record)
            except UnsupportedType as error:
                print(f"laila: {name} is left out: {formatting.plain(str(error))}", file=sys.stderr)
                unreadable += 1
                continue
            if arguments.json:
                entry = {"id": key, "nickname": nickname, "value": plain(value), "type": type(value).__name__}
                sys.stdout.write((", " if count else opening) + json.dumps(entry))
            else:
                print(name, json.dumps(plain(value)), sep="\t")
            count += 1

    request = prefix_calls.first_request(arguments.prefix, None, None, values=True)
    with values_on_disk(), _peer(arguments) as peer:
        for call in prefix_calls.reading(prefix_calls.Source(peer, arguments.pool), request, print_entries):
            _await(call, arguments.timeout)
        if not (count or unreadable):
            report_hint(arguments, _hint(arguments, peer))
    if arguments.json:  # not after a failed read, whose output must not look like a whole list
        print(f'{"" if count else opening}], "count": {count}}}')
    if unreadable:
        raise UnsupportedType(
            f"entries left out: {unreadable}; read them in a program that has their classes"
        )


def _print_in_pieces(arguments: argparse.Namespace, record: Encoded) -> bool:
    """Print large bytes, a string or a value of JSON's types without decoding it whole. For others, return False."""
    pieces: Iterable[str]
    kind: str | None
    if found := bytes_payload(record):
        kind, raw = found
        pieces = large_values.bytes_as_json(raw) if arguments.json else large_values.bytes_as_literal(raw)
    elif len(record.buffers) == 1 and (packed := packed_payload(record)):
        pieces = large_values.JsonPrinter(packed)
        if not (kind := pieces.checked_type()):
            return False
        if kind == "str":
            raw = packed[large_values.HEADER_SIZE :]
            if not arguments.json:
                pieces = large_values.decoded(large_values.windows(raw), "surrogatepass")
        elif arguments.bytes:
            raise _not_raw(kind)
    else:
        return False
    if arguments.bytes:
        _write_raw(raw)
    elif arguments.json:
        sys.stdout.writelines(chain(['{"value": '], map(for_stdout, pieces), [f', "type": "{kind}"}}\n']))
    else:
        sys.stdout.writelines(chain(map(for_stdout, pieces), ["\n"]))
    return True


def _require_memory(record: Encoded) -> None:
    """Refuse a value for which the kernel would kill this process. Arrays use their buffers, and need no memory."""
    packed = packed_payload(record) or record.head
    needed = _DECODED_SIZE * len(packed)
    if re.search(_LARGE_BYTES, packed):
        needed += _DECODED_SIZE * (record.nbytes - len(packed))
    if needed > memory():
        raise BadConfig(
            f"the value has {formatting.size(record.nbytes)} and types that JSON lacks, so printing it needs more "
            "memory than this command has; read it in a program, with `laila.remember`"
        )


def _decoded(record: Encoded) -> Any:
    """Decode a payload from writable buffers, which may be in a file. A tensor would copy a read-only one to memory."""
    copies = tuple(buffers.allocate_each(list(map(nbytes_of, record.buffers))))
    for copy, buffer in zip(copies, record.buffers, strict=True):
        buffers.fill(copy, memoryview(buffer))
    return payload(Encoded(record.head, copies))


def _write_raw(value: Any) -> None:
    if isinstance(value, str):
        value = value.encode()
    if not isinstance(value, bytes | bytearray | memoryview):
        raise _not_raw(type(value).__name__)
    sys.stdout.buffer.writelines(large_values.windows(memoryview(value)))
    sys.stdout.buffer.flush()


def _not_raw(kind: str) -> BadConfig:
    return BadConfig(f"the value is a {kind}, not bytes or a string; omit --bytes")


@command(
    "Remove entries from a pool.\n" + _ADDRESS_HELP,
    """examples:
  laila forget f69bf63a-dc0f-5a54-a7bc-92438d0f83df
  laila forget --nickname answer
  laila forget --prefix run-7/""",
    option("[ID...]", "the entry's id"),
    _NICKNAME,
    option("--prefix PREFIX", "remove all entries whose nicknames begin with this, and print their number"),
    *_COMMON,
)
def forget(arguments: argparse.Namespace) -> None:
    if arguments.prefix is not None:
        _forget_prefix(arguments)
        return
    selection = _selection(arguments)
    with _peer(arguments) as peer:
        hint = _hint(arguments, peer) if _are_all_missing(arguments, peer, selection) else Hint()
        peer.forget(**selection).wait(arguments.timeout)
    report_hint(arguments, hint)
    if arguments.json:
        ids = selection.get("entry_ids") or [nickname_id(arguments.nickname)]
        show({"forgotten": ids, "pool": arguments.pool})


def _are_all_missing(arguments: argparse.Namespace, peer: Any, selection: dict[str, Any]) -> bool:
    try:
        found = _finish(peer.exists(**selection), arguments.timeout)
    except AccessDenied:  # access rules may allow a removal, but no read
        return False
    return not (any(found) if isinstance(found, list) else found)


def _forget_prefix(arguments: argparse.Namespace) -> None:
    if arguments.id or arguments.nickname:
        raise BadConfig("specify the entries either by their ids, with --nickname, or with --prefix")
    if not arguments.prefix:  # as from a variable that is not set
        raise BadConfig("an empty --prefix would remove every entry; give a longer one")
    with _peer(arguments) as peer:
        count = _finish(peer.forget(prefix=arguments.prefix, pool=arguments.pool), arguments.timeout)
        if not count:
            report_hint(arguments, _hint(arguments, peer))
    result = {"count": count, "prefix": arguments.prefix, "pool": arguments.pool}
    print_result(arguments, result, f"entries removed: {count}")


@command(
    "List the entries in a pool, with their nicknames, sizes and times.\n" + _ADDRESS_HELP,
    "examples:\n  laila ls\n  laila ls run-7/ --pool durable --at node3 --json\n  laila ls --ids",
    option("[PREFIX]", "list only the entries whose nicknames begin with this"),
    option("--ids", "print only the ids; without a prefix, this is much faster for a large pool"),
    option("--limit N", "list at most this many entries"),
    option("--after NAME", "begin after this nickname or id, such as the last of the previous page"),
    *_COMMON,
)
def ls(arguments: argparse.Namespace) -> None:
    prefix = arguments.prefix or (None if arguments.ids else "")
    with _peer(arguments) as peer:
        after = arguments.after
        if after is not None and is_uuid(after):  # only the entry knows its place in the order
            after = _finish(peer.remember([after], pool=arguments.pool), arguments.timeout)[0]
        listing = peer.keys(arguments.pool, prefix=prefix, limit=arguments.limit, after=after)
        keys = _finish(listing, arguments.timeout)
        hint = Hint() if keys or after is not None else _hint(arguments, peer)
    if arguments.json or arguments.ids:
        report_hint(arguments, hint)
    if arguments.json:
        result = {"pool": arguments.pool, "count": len(keys), "ids": keys}
        show(result if arguments.ids else {**result, "entries": list(map(_details, keys))})
    elif arguments.ids:
        for key in keys:
            print(formatting.plain(key))
    elif keys:
        rows = [[formatting.plain(cell or "-") for cell in key._facts().values()] for key in keys]
        print(formatting.table([label.upper() for label in keys[0]._facts()], rows))
    else:
        pool = f"the pool {arguments.pool}" if arguments.pool else "the default pool; --pool names another"
        if _store(arguments):
            pool = peer.address
        finding = f"no entries{f' begin with {prefix!r}' if prefix else ''} in {pool}"
        print(formatting.plain(hint.explain(finding)), file=sys.stderr)


def _details(key: EntryKey) -> dict[str, Any]:
    return {
        "id": key,
        "nickname": key.nickname,
        "size": key.size,
        "created": key.created and key.created.isoformat(timespec="milliseconds"),
        "expires": key.expires and key.expires.isoformat(timespec="milliseconds"),
    }
