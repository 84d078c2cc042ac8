"""Manifests: a tree of entries under one name, such as a checkpoint or a data set."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any, Unpack

from laila.codec import Encoded
from laila.codec.type_registry import outdated
from laila.codec.unknown_fields import refuse_members
from laila.entries.call_future import CallFuture
from laila.entries.memory_api import Target
from laila.entries.versioned_calls import NOT_GIVEN, NotGiven
from laila.errors import BadValue
from laila.peering import policy
from laila.pools.entries import Entry, Origin, constant, with_origin
from laila.pools.ids import MEMBERS, split_reference
from laila.pools.manifest_index import list_record


class Manifest(Entry):
    """A tree of entries that is stored, fetched and removed under one name, such as a checkpoint or a data set.

    A manifest is a constant whose payload, the *blueprint*, is a tree of dicts and lists with the ids of other entries.
    Its `memorize`, `remember` and `forget` work on all entries in one call, and take `pool=` and `policy=` like the
    verbs. Iteration yields the ids of the leaves; `len`, `keys` and `[]` apply to the blueprint.

    Each entry is referenced by its id and a digest, so the manifest returns exactly that content or raises
    EntryNotFound, even after the id has been overwritten or forgotten. Manifests that contain the same entry share its
    storage. For a variable with a history, a manifest holds only the current version, and never changes which version
    is the latest. A leaf given as a plain id or nickname has no digest, and refers to whatever the pool has under it.

    Forgetting a manifest spares every entry that was memorized on its own afterwards, even with the same content; for a
    plain id, an entry that was created after the manifest. Saving another manifest under its id removes the entries
    that only the old one had, unless they have a nickname or an explicit id, or were also memorized on their own.

    Example:
        >>> import laila
        >>> checkpoint = laila.Manifest({"step": laila.constant(7)}, nickname="checkpoint")
        >>> _ = checkpoint.memorize().wait()
        >>> loaded = laila.Manifest(laila.remember("checkpoint").data, nickname="checkpoint")
        >>> loaded.realized["step"].data
        7

    Args:
        data: A dict whose leaves are entries or ids, such as a remembered blueprint. Without it, the manifest has only
            an id.
        nickname: A name from which the id is derived, so that it is the same in every process.
        global_id: An explicit id. Without this and without a nickname, the id is random.

    Raises:
        BadValue: A leaf is neither an entry nor an id, or two different entries have the same id.
    """

    __slots__ = ("_by_id", "_fetched", "_given", "_leaves", "_leaves_at_risk", "_tree", "_unnamed_classes")

    _tree: dict[Any, Any] | None
    _leaves: list[str]
    _given: dict[str, Encoded]
    _by_id: dict[str, str]
    """The content reference of each given entry, by its `reference`."""
    _fetched: CallFuture | None
    _leaves_at_risk: list[Entry]
    _unnamed_classes: set[type]
    """The classes of the copies and new objects in its members without a name, which replace no entry one to one."""

    def __init__(
        self,
        data: Mapping[Any, Any] | None = None,
        *,
        nickname: str | None = None,
        global_id: str | None = None,
    ) -> None:
        if data is not None and not isinstance(data, Mapping):
            raise BadValue(f"a manifest takes a dict of entries or ids, not a {type(data).__name__}")
        leaves: list[str] = []
        given: dict[str, Encoded] = {}
        by_id: dict[str, str] = {}
        at_risk: list[Entry] = []
        unnamed: set[type] = set()

        def name(leaf: object) -> str:
            if isinstance(leaf, Entry):
                # This also fixes a variable's version: an assignment creates the next one.
                items = leaf._to_store()
                at_risk.extend(leaf._at_risk())
                if isinstance(leaf, Manifest):
                    unnamed.update(leaf._unnamed_classes)
                elif leaf._is_unique():
                    unnamed.update(leaf._untraceable or ())
                reference = leaf.content_reference()
                given.update(items if isinstance(leaf, Manifest) else (), **{reference: leaf.record})
                inner = leaf._by_id.items() if isinstance(leaf, Manifest) else ()
                for key, content in (*inner, (leaf.reference, reference)):
                    if by_id.setdefault(key, content) != content:
                        raise BadValue(
                            f"a manifest cannot hold two different entries with the id {key} (see {leaf!r}), because "
                            "`remember` of that id gives only one of them; give each its own nickname, or none"
                        )
            elif isinstance(leaf, str) and leaf:
                reference = str(leaf)  # the codec refuses a subclass, such as a key of a listing
            else:
                raise BadValue(
                    f"a manifest holds entries or their ids, not {type(leaf).__name__}: wrap it, laila.constant(value)"
                )
            leaves.append(reference)
            return reference

        tree = None if data is None else _map_leaves(data, name)
        self._assign(constant(tree, nickname=nickname, global_id=global_id))
        if self.global_id in by_id or self.global_id in (split_reference(leaf)[0] for leaf in leaves):
            raise BadValue(
                "a manifest would replace its entry with the same nickname or id; rename one of them"
            )
        fields = {"_tree": tree, "_leaves": leaves, "_given": given, "_by_id": by_id, "_fetched": None}
        for field, value in fields.items():
            object.__setattr__(self, field, value)
        object.__setattr__(self, "_leaves_at_risk", at_risk)
        object.__setattr__(self, "_unnamed_classes", unnamed)

    @property
    def scopes(self) -> list[str]:
        """`["MANIFEST"]`, as in the public library."""
        return ["MANIFEST"]

    @property
    def blueprint(self) -> dict[Any, Any] | None:
        """The tree of ids, as a copy."""
        tree: dict[Any, Any] | None = self.data
        return tree

    @property
    def realized(self) -> dict[Any, Any]:
        """The tree with entries in place of ids. Blocks, and raises the errors of `remember`.

        The entries are those that `remember` fetched last. Before that, they are those that the manifest was built
        from, and any others are read from the active policy's default pool.
        """
        tree = self._require_tree()
        if self._fetched is not None:
            entries = dict(zip(self._leaves, self._fetched.result, strict=True))
        else:
            missing = [leaf for leaf in self._leaves if leaf not in self._given]
            fetched = policy.remember(missing).result if missing else []
            entries = {
                leaf: Entry.from_record(split_reference(leaf)[0], self._given[leaf])
                for leaf in self._leaves
                if leaf in self._given
            }
            entries.update(zip(missing, fetched, strict=True))
        realized: dict[Any, Any] = _map_leaves(tree, entries.__getitem__)
        return realized

    def memorize(
        self, *, if_absent: bool = False, if_version: str | NotGiven = NOT_GIVEN, **target: Unpack[Target]
    ) -> CallFuture:
        """Store the blueprint and the entries that the manifest was built from. `.data` is the manifest's id.

        The conditions are those of `laila.memorize`, and apply to the blueprint.
        """
        return policy.memorize(self, if_absent=if_absent, if_version=if_version, **target)

    def remember(self, *, persist: bool = False, **target: Unpack[Target]) -> CallFuture:
        """Fetch all entries, for `realized`. `.data` is the list of their payloads."""
        return policy.remember(self, persist=persist, **target)

    def forget(self, *, missing_ok: bool = False, **target: Unpack[Target]) -> CallFuture:
        """Remove the blueprint, and the entries that no other manifest in the pool has."""
        return policy.forget(self, missing_ok=missing_ok, **target)

    def keys(self) -> KeysView[Any]:
        return self._require_tree().keys()

    def values(self) -> ValuesView[Any]:
        return dict(self.items()).values()

    def items(self) -> ItemsView[Any, Any]:
        return {key: self[key] for key in self._require_tree()}.items()

    def __getitem__(self, key: Any) -> Any:
        return _map_leaves(self._require_tree()[key], str)

    def __len__(self) -> int:
        return len(self._tree or ())

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[str]:
        return iter(self._leaves)

    def __repr__(self) -> str:
        name = f" {self.nickname!r}" if self.nickname else ""
        return f"<manifest{name} {self.global_id} of {len(self._leaves)} entries>"

    def _to_store(self) -> list[tuple[str, Encoded]]:
        self._require_tree()
        return [
            *((key, with_origin(record, Origin.MANIFEST)) for key, record in self._given.items()),
            *super()._to_store(),
            (self.global_id + MEMBERS, list_record(self._leaves)),
        ]

    def _at_risk(self) -> list[Entry]:
        has_copies = not self._unnamed_classes.isdisjoint(outdated) and not self._is_unique()
        return [self, *self._leaves_at_risk] if has_copies else self._leaves_at_risk

    def _require_fields_of(self, stored: Encoded) -> None:
        refuse_members(self._unnamed_classes)

    def _members(self) -> list[str]:
        self._require_tree()
        return list(self._leaves)

    def _remembered(self, future: CallFuture) -> None:
        future.entries = []  # `realized` needs them, even after the caller has read `.data`
        object.__setattr__(self, "_fetched", future)

    def _require_tree(self) -> dict[Any, Any]:
        if self._tree is None:
            raise BadValue(
                "this manifest has only its id; load its blueprint first: "
                "laila.manifest(laila.remember(manifest.global_id, pool=…).data, nickname=…)"
            )
        return self._tree


def _map_leaves(tree: Any, function: Callable[[Any], Any]) -> Any:
    """Return a new tree of dicts and lists, with `function` applied to each leaf."""
    if isinstance(tree, Mapping):
        return {key: _map_leaves(value, function) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return [_map_leaves(value, function) for value in tree]
    return function(tree)


manifest = Manifest
