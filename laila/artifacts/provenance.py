"""The provenance of a file: a signed chain of the agents' actions, from `genesis` to the last `finalize`.

Existing entries stay as JSON text, and new ones are appended to it, so a long history is not encoded again.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from json.encoder import encode_basestring_ascii as _quoted
from typing import Any

from laila.artifacts.canonical import canonical, load_json
from laila.artifacts.layout import Block, FileHeader, type_name
from laila.artifacts.reading import ParsedFile
from laila.artifacts.signing import (
    PARALLEL_THRESHOLD,
    SIGNATURE_COST,
    did_of,
    run_jobs,
    split_by_cores,
    verify_signature,
)
from laila.artifacts.verified_prefix import VerifiedPrefix

FORMAT_VERSION = "2.1"
_FIELDS = {
    "timestamp": int,
    "agent_id": str,
    "agent_did": str,
    "action": str,
    "block_hash": str,
    "entry_hash": str,
    "previous_entry_hash": str,
    "signature": str,
    "chain_position": int,
    "metadata": dict,
}
_STRING_FIELDS = tuple(name for name, kind in _FIELDS.items() if kind is str)
_INT_LIMIT = 1 << 63
_ENTRY_START = b', {"timestamp": '
"""The beginning of an entry. In a JSON text its quotes would be escaped, so it can be found without parsing."""

Sign = Callable[[bytes], bytes]


def parse(raw: bytes, *, spare: int = 16) -> list[dict[str, Any]]:
    """Parse all entries, with `spare` more values than their size allows. Raises ValueError with the reason."""
    if raw != b"[]" and not (raw.startswith(b"[{") and raw.endswith(b"}]")):
        raise ValueError("it is not a list of entries, or has white space around it")
    if raw.count(b"{") + raw.count(b"[") > len(raw) // 40 + spare or raw.count(b",") > len(raw) // 6 + spare:
        raise ValueError("it holds more values than entries of its size can")
    entries = load_json(raw)
    if type(entries) is not list or not all(type(entry) is dict for entry in entries):
        raise ValueError("it is not a list of entries")
    for position, entry in enumerate(entries):
        if entry.keys() != _FIELDS.keys():
            raise ValueError(f"entry {position} has missing or unexpected fields")
        if invalid := [name for name, kind in _FIELDS.items() if type(entry[name]) is not kind]:
            raise ValueError(f"entry {position}: {invalid[0]} is of the wrong type")
        # A lone surrogate raises UnicodeEncodeError, a ValueError.
        "".join(entry[name] for name in _STRING_FIELDS).encode()
        if not all(-_INT_LIMIT < entry[name] < _INT_LIMIT for name in ("timestamp", "chain_position")):
            raise ValueError(f"entry {position}: a number is out of range")
    return entries


def parse_after(raw: bytes, size: int) -> list[dict[str, Any]]:
    """Parse the entries after the first `size` bytes, which end with an entry. Raises ValueError."""
    if not size:
        return parse(raw)
    if raw[size:] == b"]":
        return []
    if not raw.startswith(b", {", size):
        raise ValueError("no entry follows the known ones")
    # The known entries may have used up the spare values, and the separator is one more.
    return parse(b"[" + raw[size + 2 :], spare=-1)


def is_plain_agent_id(agent_id: str) -> bool:
    """Whether an agent id is free of the characters that `parse` counts when it limits the number of values."""
    return not any(character in agent_id for character in "{[,")


def last_entries(end: bytes) -> list[dict[str, Any]]:
    """Parse the complete entries in the tail of a chain's JSON. Raises ValueError."""
    at = end.find(_ENTRY_START)
    return parse(end) if end.startswith(b"[") or at < 0 else parse(b"[" + end[at + 2 :])


def last_entry(raw: bytes) -> dict[str, Any]:
    """The last entry, if possible without parsing the others. Raises ValueError."""
    try:
        entries = last_entries(raw[max(raw.rfind(_ENTRY_START), 0) :])
    except ValueError:  # the mark was within some entry's metadata
        entries = parse(raw)
    if not entries:
        raise ValueError("it is empty")
    return entries[-1]


class Chain:
    """Appends entries to a provenance. `sign` signs entry hashes; None leaves them unsigned.

    It writes the JSON itself: encoding each entry twice, to hash and to store it, took as long as two signatures.
    """

    def __init__(self, agent_id: str, sign: Sign | None, raw: bytes = b"[]") -> None:
        self._agent_id = agent_id
        self._agent = _quoted(agent_id)
        self._did = _quoted(did_of(agent_id))
        self._sign = sign
        self._before = memoryview(raw)[:-1]
        self._entries: list[tuple[str, str, str]] = []
        """The hash of each new entry, and its text before and after the signature."""
        if raw == b"[]":
            self._previous = '""'
            self._position = 0
        else:
            last = last_entry(raw)
            if last["action"] != "finalize":
                raise ValueError("its last entry is not finalize")
            self._previous = _quoted(last["entry_hash"])
            self._position = last["chain_position"] + 1

    def finish(self) -> bytes:
        """Sign the new entries and return the whole chain as JSON text."""
        signatures = _signatures([entry[0] for entry in self._entries], self._sign)
        texts = [
            front + signature + rest
            for (_, front, rest), signature in zip(self._entries, signatures, strict=True)
        ]
        separator = b", " if len(self._before) > 1 and texts else b""
        return b"".join((self._before, separator, ", ".join(texts).encode("ascii"), b"]"))

    def genesis(self, created: int, file_id: bytes, creator_id: bytes) -> None:
        """Append the first entry. `created` is the file's creation time, in microseconds since the epoch."""
        file = f'"file_id": "{file_id.hex()}"'
        creator = f'"creator_id": "{creator_id.hex()}"'
        rest = f'"format_version": "{FORMAT_VERSION}", "key_algorithm": "Ed25519"'
        hash = genesis_hash(self._agent_id, created)
        self._append(created, "genesis", hash, f"{creator}, {file}, {rest}", f"{file}, {creator}, {rest}")

    def added(self, at: int, block_type: str, content_hash: bytes, block_id: bytes, size: int) -> None:
        """Append the entry of a block; `size` is that of its data alone."""
        self._append(
            at,
            f"add_{block_type}_block",
            content_hash.hex(),
            f'"block_id": "{block_id.hex()}", "size": {size}',
        )

    def finalized(self, at: int, root: bytes, blocks: int) -> None:
        """Append the entry that ends a version."""
        self._append(at, "finalize", root.hex(), f'"block_count": {blocks}')

    def _append(self, at: int, action: str, block_hash: str, metadata: str, stored: str = "") -> None:
        """`metadata`: the members of that object as canonical JSON; `stored`: in the file, if their order differs."""
        agent = self._agent
        did = self._did
        previous = self._previous
        position = self._position
        covered = (
            f'{{"action": "{action}", "agent_did": {did}, "agent_id": {agent}, "block_hash": "{block_hash}", '
            f'"chain_position": {position}, "metadata": {{{metadata}}}, "previous_entry_hash": {previous}, '
            f'"timestamp": {at}}}'
        )
        hash = hashlib.sha256(covered.encode("ascii")).hexdigest()
        front = (
            f'{{"timestamp": {at}, "agent_id": {agent}, "agent_did": {did}, "action": "{action}", '
            f'"block_hash": "{block_hash}", "entry_hash": "{hash}", "previous_entry_hash": {previous}, "signature": "'
        )
        rest = f'", "chain_position": {position}, "metadata": {{{stored or metadata}}}}}'
        self._entries.append((hash, front, rest))
        self._previous = f'"{hash}"'
        self._position = position + 1


def _signatures(hashes: Sequence[str], sign: Sign | None) -> list[str]:
    """The signature of each entry hash, in hex; empty without `sign`."""
    signatures = [""] * len(hashes)
    if sign is None:
        return signatures

    def work(indexes: Sequence[int]) -> None:
        for index in indexes:
            signatures[index] = sign(hashes[index].encode()).hex()

    indexes = range(len(hashes))
    cost = SIGNATURE_COST * len(hashes)
    if cost < PARALLEL_THRESHOLD:
        work(indexes)
    else:
        run_jobs([partial(work, part) for part in split_by_cores(indexes)], cost=cost)
    return signatures


def sign_again(raw: bytes, sign: Sign | None) -> bytes:
    """Return the same entries, signed by another key or unsigned. Hashes exclude signatures, so they do not change."""
    entries = parse(raw)
    signatures = _signatures([entry["entry_hash"] for entry in entries], sign)
    signed = [entry | {"signature": signature} for entry, signature in zip(entries, signatures, strict=True)]
    return json.dumps(signed).encode("ascii")


def genesis_hash(agent_id: str, created: int) -> str:
    return hashlib.sha256(f"genesis:{agent_id}:{created}".encode()).hexdigest()


def entry_hash(entry: dict[str, Any]) -> str:
    """The correct hash of an entry, in hex."""
    covered = {name: value for name, value in entry.items() if name not in ("entry_hash", "signature")}
    return hashlib.sha256(canonical(covered)).hexdigest()


def finalizes(entry: dict[str, Any], root: str) -> bool:
    """Whether this entry ends the version with this Merkle root (hex)."""
    return (entry["action"], entry["block_hash"]) == ("finalize", root)


def signed_by(entry: dict[str, Any], key: bytes) -> bool:
    """Whether this key signed the hash that the entry names."""
    try:
        signature = bytes.fromhex(entry["signature"])
    except ValueError:
        return False
    return verify_signature(key, signature, entry["entry_hash"].encode("utf-8", "replace"))


def chain_errors(
    entries: list[dict[str, Any]], document: ParsedFile, prefix: VerifiedPrefix
) -> Iterator[tuple[int, str]]:
    """The errors in the entries of this file that follow `prefix`, as (position, message)."""
    blocks = document.blocks
    last = prefix.last_entry
    previous, first = ("", 0) if last is None else (last["entry_hash"], last["chain_position"] + 1)
    added = prefix.blocks.count
    tree = prefix.blocks.tree.copy()
    for position, entry in enumerate(entries, first):
        last = entry
        if entry["chain_position"] != position:
            yield position, f"it claims to be entry {entry['chain_position']}"
        if entry["previous_entry_hash"] != previous:
            yield position, "it does not follow the entry before it"
        previous = entry["entry_hash"]
        if entry_hash(entry) != previous:
            yield position, "its hash does not match its content"
        action = entry["action"]
        if (action == "genesis") != (position == 0):
            yield position, "genesis must be the first entry, and only the first"
        elif action == "genesis":
            yield from ((position, message) for message in _genesis_errors(entry, document.header))
        elif action == "finalize":
            if entry["block_hash"] != tree.root.hex() or entry["metadata"].get("block_count") != added:
                yield position, "its root or count does not match the blocks before it"
        elif added >= len(blocks) or _mismatch(entry, blocks[added]):
            yield position, f"{action!r} does not describe the file's block {added}"
            added += 1
        else:
            tree.add(blocks[added].content_hash)
            added += 1
    if added != len(blocks):
        yield first + len(entries), f"it lists {added} blocks; the file has {len(blocks)}"
    if last is None or last["action"] != "finalize":
        yield first + len(entries), "its last entry is not finalize"


def _mismatch(entry: dict[str, Any], block: Block) -> bool:
    return bool(
        entry["action"] != f"add_{type_name(block.kind)}_block"
        or entry["block_hash"] != block.content_hash.hex()
        or entry["metadata"].get("block_id") != block.block_id.hex()
        or entry["metadata"].get("size") != block.data_size
    )


def _genesis_errors(entry: dict[str, Any], header: FileHeader) -> Iterator[str]:
    created = header.created
    metadata = entry["metadata"]
    if entry["block_hash"] != genesis_hash(entry["agent_id"], created) or entry["timestamp"] != created:
        yield "genesis does not match the time and agent of the file"
    if [metadata.get("file_id"), metadata.get("creator_id")] != [
        header.file_id.hex(),
        header.creator_id.hex(),
    ]:
        yield "genesis and the file header name different files or creators"
