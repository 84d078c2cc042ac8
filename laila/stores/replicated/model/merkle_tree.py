"""The Merkle tree of a replica's names and versions, by which replicas are compared part by part.

The SHA-256 of a name is its position in the tree. A part contains all names whose hash begins with a prefix, and its
digest covers their hashes and tags. A part with more than `SMALL_PART` names has 256 branches, one for each next byte;
a smaller part is a leaf. The parts depend only on the names, not on the order in which they were added, so equal maps
have equal digests at every prefix, and different maps have different ones.

- A Suspect entry differs from every other entry, even from a Suspect on another replica, so a comparison finds it.
- Digests are computed on demand, and only for the parts that changed.

All replicas are asked for the same part of the tree at the same time, starting at the root (`TreeWalk`). A part with
equal digests is finished. For a part that differs, the differing branches are requested, many at a time, until a part
is small enough for its answer to contain its names. Equal replicas therefore cost one exchange each, and three
differing names among 100,000 cost a handful.

- The search is depth first. One exchange requests enough parts for an answer of about one mebibyte, so memory use is
  bounded however many names differ.
- A replica that does not answer, or gives an invalid answer, is excluded from then on. The comparison of the others
  continues.
- Writes continue during a comparison, so its result may be out of date. A caller that acts on a difference must check
  it again, and its action must be harmless if the difference no longer exists.
"""

from __future__ import annotations

import bisect
import hashlib
import re
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress, islice
from typing import Protocol

from laila.errors import BadValue
from laila.stores.replicated.model.quorum_call import ReplicaGroup
from laila.stores.replicated.model.replica import MerkleNode, Replica
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.versions import Found, Suspect, VersionInfo, first_ballot

SMALL_PART = 32
"""The maximum number of names in a leaf, which is sent with its entries."""
DIGEST = 16
DEPTH = 32
"""The prefix length, in hex digits, at which a part can no longer be large."""
NOTHING = bytes(DIGEST)
"""The digest of a part without names."""
_PREFIX = re.compile("(?:[0-9a-f]{2}){0,32}", re.ASCII)
BATCH = 4096
"""The maximum size of the answer to one exchange, counted in names of about 250 bytes."""
_BRANCHES = 256
_BRANCHES_COST = 16
"""The digests of a large part are as long as this many names."""
_BYTES = [bytes([number]) for number in range(_BRANCHES)]
_PLACES = [slice(number * DIGEST, (number + 1) * DIGEST) for number in range(_BRANCHES)]
_ABOVE = b"\xff" * 32
"""A prefix followed by these bytes sorts after every hash that begins with the prefix."""


class TreeBase(Protocol):
    """Names that are kept outside a tree. They may change at any time; `NameTree.invalidate` is called afterwards."""

    def hashes(self, prefix: bytes) -> Iterable[bytes]:
        """Return the hashes of the names that begin with this prefix."""

    def entry(self, hash: bytes) -> tuple[str, Found]:
        """Return the name with this hash and its state, which is None if it has just been removed."""


class _LargePart:
    """The digest and the number of names of each branch of a part, and which of them must be computed again."""

    def __init__(self) -> None:
        self.digests = bytearray(_BRANCHES * DIGEST)
        self.counts = [0] * _BRANCHES
        self.stale = bytearray(_BRANCHES)
        self.digest = NOTHING


class NameTree:
    """The Merkle tree of a map of names, which overrides those in `base`. Only `invalidate` is thread-safe."""

    def __init__(self, entries: Iterable[tuple[str, Found]] = (), base: TreeBase | None = None) -> None:
        self._base = base
        self._entries: dict[bytes, tuple[str, Found]] = {}
        """The names by their hashes."""
        self._hashes: list[bytes] = []
        """The same hashes, in order if `_sorted`."""
        self._sorted = True
        self._large: dict[bytes, _LargePart] = {}
        """The parts that were large when they were first computed, by prefix."""
        self._depth = -1
        """The length of the longest of those prefixes."""
        self._salt = secrets.token_bytes(DIGEST)
        for name, found in entries:
            self.set(name, found)

    def set(self, name: str, found: Found) -> None:
        """Set the state of a name; None removes it from the map."""
        key = hash_of(name)
        if found is not None:
            if key not in self._entries:
                self._hashes.append(key)
                self._sorted = False
            self._entries[key] = name, found
        elif key in self._entries:
            del self._hashes[self._span(key)]
            del self._entries[key]
        self.invalidate([key])

    def invalidate(self, hashes: Iterable[bytes]) -> None:
        """Note that the names with these hashes have changed."""
        depths = range(self._depth, -1, -1)  # from below, because a concurrent computation begins at the root
        for hash in hashes if depths else ():
            for depth in depths:
                if (part := self._large.get(hash[:depth])) is not None:
                    part.stale[hash[depth]] = True

    def branch(self, prefix: str) -> MerkleNode:
        """Return the part with this prefix. Raises BadValue unless it is an even number of hex digits, at most 64."""
        key = _key(prefix)
        digest, count, entries = self._compute(key)
        if entries is None:
            return MerkleNode(prefix, digest, count, branches=bytes(self._large[key].digests))
        return MerkleNode(prefix, digest, count, entries=tuple(entries))

    def _span(self, key: bytes) -> slice:
        if not self._sorted:
            self._hashes.sort()
            self._sorted = True
        return span_of(self._hashes, key)

    def _hashes_in(self, key: bytes) -> Iterable[bytes]:
        own = self._hashes[self._span(key)]
        if self._base is None:
            return own
        others = self._base.hashes(key)
        return chain(own, (hash for hash in others if hash not in self._entries)) if own else others

    def _compute(self, key: bytes) -> tuple[bytes, int, list[tuple[str, Found]] | None]:
        """Return the digest of a part, the number of its names and, if it is small, its entries."""
        part = self._large.get(key)
        if part is not None and (count := self._update(key, part)) > SMALL_PART:
            return part.digest, count, None
        hashes = sorted(islice(self._hashes_in(key), SMALL_PART + 1))
        if len(hashes) > SMALL_PART:
            self._depth = max(self._depth, len(key))
            part = self._large[key] = _LargePart()
            for hash in self._hashes_in(key):
                part.stale[hash[len(key)]] = True
            return self._compute(key)
        entries, pieces = [], []
        for hash in hashes:
            entry = (
                self._entries[hash] if self._base is None or hash in self._entries else self._base.entry(hash)
            )
            if entry[1] is not None:
                entries.append(entry)
                pieces.append(hash + _bytes_of(entry[1], self._salt))
        return _hash(b"leaf", *pieces) if pieces else NOTHING, len(entries), entries

    def _update(self, key: bytes, part: _LargePart) -> int:
        """Compute the stale branches of a part. Return the number of its names."""
        number = part.stale.find(True)
        if number >= 0:
            while number >= 0:
                part.stale[number] = False
                part.digests[_PLACES[number]], part.counts[number], _ = self._compute(key + _BYTES[number])
                number = part.stale.find(True, number + 1)
            filled = compress(range(_BRANCHES), part.counts)
            part.digest = _hash(
                b"part", *[_BYTES[number] + part.digests[_PLACES[number]] for number in filled]
            )
        return sum(part.counts)


def span_of(hashes: Sequence[bytes], prefix: bytes) -> slice:
    """Return where those of these sorted hashes are that begin with a prefix."""
    start = bisect.bisect_left(hashes, prefix)
    return slice(start, bisect.bisect_left(hashes, prefix + _ABOVE, start))


def hash_of(name: str) -> bytes:
    """Return the position of a name in the tree. Its hex digits begin with the prefixes of all its parts."""
    return hashlib.sha256(name.encode()).digest()


def every_name(replica: Replica) -> Iterator[tuple[str, Found]]:
    """Yield every name with its state, as the replica reports it."""
    prefixes = [""]
    while prefixes:
        asked = prefixes[-_BRANCHES:]
        del prefixes[-_BRANCHES:]
        for part in replica.branches(asked):
            yield from part.entries
            digests = [part.branches[at : at + DIGEST] for at in range(0, len(part.branches), DIGEST)]
            prefixes += [
                f"{part.prefix}{byte:02x}" for byte, digest in enumerate(digests) if digest != NOTHING
            ]


def wrong_parts(parts: Sequence[MerkleNode], prefixes: Sequence[str]) -> str:
    """Return why the parts that a replica sent do not match these prefixes, or "" if they do."""
    if [part.prefix for part in parts] != list(prefixes):
        return "it answered with other parts of its Merkle tree than were requested"
    for part in parts:
        if part.branches and (len(part.branches) != 256 * DIGEST or len(part.prefix) >= DEPTH):
            return f"part {part.prefix!r} of its Merkle tree is invalid"
        if not all(hash_of(name).hex().startswith(part.prefix) for name, _ in part.entries):
            return f"part {part.prefix!r} of its Merkle tree contains names of other parts"
    return ""


def _hash(*pieces: bytes) -> bytes:
    return hashlib.sha256(b"".join(pieces)).digest()[:DIGEST]


def _bytes_of(found: Found, salt: bytes) -> bytes:
    if isinstance(found, VersionInfo):
        tag = found.tag
        ballot = b"" if tag.ballot == first_ballot(tag.sequence) else tag.ballot.to_bytes(8, "big")
        return tag.sequence.to_bytes(8, "big") + bytes.fromhex(tag.writer + tag.digest) + ballot
    return b"unsure" + salt


def _key(prefix: str) -> bytes:
    if not isinstance(prefix, str) or not _PREFIX.fullmatch(prefix):
        raise BadValue(
            f"{str(prefix)[:80]!r} is not a prefix of the Merkle tree: expected at most 32 pairs of hex digits"
        )
    return bytes.fromhex(prefix)


# -- comparing replicas --


@dataclass(frozen=True, slots=True)
class TreeDifference:
    """A name whose versions differ: the state on each replica that answered, by member id."""

    name: str
    found: Mapping[str, Found]

    @property
    def behind(self) -> set[str]:
        """The replicas that lack the newest version found."""
        tags = {id: state.tag if isinstance(state, VersionInfo) else None for id, state in self.found.items()}
        newest = max((tag for tag in tags.values() if tag is not None), default=None)
        return {id for id, tag in tags.items() if tag != newest}


@dataclass(frozen=True, slots=True)
class _Open:
    """A part that may differ. `known` has it for the replicas that already sent its names with a larger part."""

    prefix: str
    known: Mapping[str, MerkleNode] = field(default_factory=dict)
    cost: int = _BRANCHES_COST
    """Approximate number of names in the answer."""


@dataclass(eq=False, repr=False)
class TreeWalk:
    """One comparison of the replicas `ids`. Iterate over it once, from one thread at a time.

    Afterwards, `unreachable` has the reasons, `exchanges` the number of requests, and `counts` the number of names,
    each by id. `names` is the largest count, `share` is the fraction of all names that was compared, and `ended` tells
    whether all names were compared on the replicas that answered.
    """

    replicas: ReplicaGroup
    ids: Collection[str]
    timeout: float = 30.0
    stop: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self.unreachable: dict[str, str] = {}
        self.exchanges = Counter[str]()
        self.counts: dict[str, int] = {}
        self.share = 0.0
        self.ended = False

    @property
    def names(self) -> int:
        return max(self.counts.values(), default=0)

    @property
    def asked(self) -> set[str]:
        """The replicas that have answered every request so far."""
        return set(self.ids) - set(self.unreachable)

    def __iter__(self) -> Iterator[TreeDifference]:
        parts = [_Open("")]
        while parts and not self.stop():
            now = self._next(parts)
            answers = self._ask(now)
            for position, part in enumerate(now):
                sides = {id: answered[position] for id, answered in answers.items()}
                if not part.prefix:
                    self.counts = {id: side.count for id, side in sides.items()}
                different, deeper = _compare(part.prefix, sides)
                # The part is 16 ** -digits of all names; its branches in `deeper` are counted later.
                self.share += 16.0 ** -len(part.prefix) * (1 - len(deeper) / _BRANCHES)
                parts.extend(deeper)
                yield from different
        if not parts:
            self.share = 1.0
            self.ended = not self.stop()

    def _next(self, parts: list[_Open]) -> list[_Open]:
        """Remove from the end as many parts as fit into one exchange."""
        cost, now = 0, list[_Open]()
        while parts and (not now or cost + parts[-1].cost <= BATCH):
            now.append(parts.pop())
            cost += now[-1].cost
        return now

    def _ask(self, parts: Sequence[_Open]) -> dict[str, list[MerkleNode]]:
        """Return the answers for these parts, by id. Parts that are known already are not requested."""
        wanted = {id: [part.prefix for part in parts if id not in part.known] for id in self.asked}
        asked = [id for id in wanted if wanted[id]]
        answers = self.replicas.ask(
            asked,
            lambda id, replica: replica.branches(wanted[id]),
            TimeLimit(self.timeout, self.replicas.timeouts),
            lambda answers: self.stop(),
        )
        self.exchanges.update(asked)
        why = "not waited for" if self.stop() else f"no answer within {self.timeout:g} s"
        self.unreachable |= answers.reasons({}, why)
        for id, branches in answers.got.items():
            if wrong := wrong_parts(branches, wanted[id]):
                self.unreachable[id] = wrong
        aligned: dict[str, list[MerkleNode]] = {}
        for id in self.ids:
            if id not in self.unreachable:
                received = iter(answers.got.get(id, ()))
                aligned[id] = [part.known[id] if id in part.known else next(received) for part in parts]
        return aligned


def _compare(prefix: str, sides: Mapping[str, MerkleNode]) -> tuple[list[TreeDifference], list[_Open]]:
    """Return the names that differ in a part, or the branches that differ."""
    if len({side.digest for side in sides.values()}) < 2:
        return [], []
    large = [side for side in sides.values() if side.branches]
    if not large:
        return _differing({id: dict(side.entries) for id, side in sides.items()}), []
    # A small part is compared by the branches that it would have if it were large.
    small = {id: NameTree(side.entries) for id, side in sides.items() if not side.branches}
    cost = max(1, min(_BRANCHES_COST, max(side.count for side in large) // _BRANCHES))
    deeper = []
    for number in range(_BRANCHES):
        branch, at = f"{prefix}{number:02x}", number * DIGEST
        known = {id: tree.branch(branch) for id, tree in small.items()}
        digests = {side.branches[at : at + DIGEST] for side in large}
        if len(digests.union(part.digest for part in known.values())) > 1:
            deeper.append(_Open(branch, known, cost))
    return [], deeper


def _differing(sides: Mapping[str, Mapping[str, Found]]) -> list[TreeDifference]:
    differing = []
    for name in sorted(set[str]().union(*sides.values())):
        found = {id: entries.get(name) for id, entries in sides.items()}
        tags = {state.tag if isinstance(state, VersionInfo) else state for state in found.values()}
        if len(tags) > 1 or any(isinstance(state, Suspect) for state in found.values()):
            differing.append(TreeDifference(name, found))
    return differing
