"""Clones of a replica: a directory that was copied along with its metadata, such as a backup made with `cp -a`.

A clone has the identity of its original. If it were opened as a member, it would be brought up to date, which destroys
the backup. And two processes, one listing the original and one the clone, would have quorums that do not overlap. A
clone is therefore refused while the original exists. `detach` turns it into a replica that belongs to no store.

The identity record says where it was written, so a clone's record names another location. A location is a path plus the
file system id and the inode number. Those numbers stay the same at other mount points, in other containers and after a
rename. Only a snapshot of a whole disk may have the same numbers as the disk.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import uuid
from pathlib import Path

from laila.common.system.durable_files import reported, sync_directory
from laila.common.system.home import expanded
from laila.errors import BadConfig, Corrupt, MembershipStale, StorageError
from laila.pools import Pool
from laila.stores.replicated.model.configuration import SignedMembership, place
from laila.stores.replicated.model.replica import Health, Replica, ReplicaIdentity
from laila.stores.replicated.model.versions import Found, Suspect
from laila.stores.replicated.storage.directory_layout import DirectoryLayout, Stripes, contents

_PROBE = "clone-"
_ATTEMPTS = 3


def is_probe(name: str, found: Found) -> bool:
    """Return whether this state of a name is the probe of `is_clone`, rather than a lost artifact."""
    return (
        isinstance(found, Suspect)
        and found.reason == name
        and re.fullmatch(f"{_PROBE}[0-9a-f]{{32}}", name) is not None
    )


def is_clone(replica: Replica, original: Replica, number: int) -> bool:
    """Return whether `original` has the same identity as `replica` but is a different location.

    One location can be reached in several ways: through a link, a mount or a node. To tell, a random name is marked as
    suspect in the original. If the mark is also visible in `replica`, both are the same location. `number` is that of
    the newest membership that `replica` knows. Raises whatever calls to `original` raise.
    """
    mine, other = replica.identity(), original.identity()
    if (mine.store, mine.replica) != (other.store, other.replica) or same_directory(replica, original):
        return False
    for _ in range(_ATTEMPTS):
        name = f"{_PROBE}{uuid.uuid4().hex}"
        try:
            original.mark_suspect(name, name)
        except StorageError:  # read-only or full: without a mark, nothing proves that it is the same place
            return True
        try:
            found = replica.check(name, number).found
        finally:
            was_there = _clear_probe(original, name, number)
        if isinstance(found, Suspect) and name in found.reason:
            return False
        if was_there:  # otherwise a repair has cleared it too early
            break
    return True


def _clear_probe(original: Replica, name: str, number: int) -> bool:
    """Remove the probe of `is_clone`. Return False if it was already gone."""
    with contextlib.suppress(StorageError):  # then the next repair clears it
        mark = _check(original, name, number).found
        if not isinstance(mark, Suspect):
            return False
        original.clear_suspect(name, None, mark.mark)
    return True


def detach(directory: str | os.PathLike[str], *, copy: bool = False) -> None:
    """Detach a copied replica from its store. Its artifacts are kept, and the next store that lists it adopts them.

    Args:
        directory: The copy.
        copy: Confirm that it is a copy, even though it looks like the member itself.

    Raises:
        BadConfig: The directory belongs to no store, or is a member at its own location, even one that a node serves.
        Corrupt: Its identity is damaged.
        StorageError: The directory is unusable.
    """
    layout = DirectoryLayout(expanded(Path(directory)), create=False)
    layout.open()
    with reported(f"read {layout.metadata_dir}"):
        if not layout.identity.exists():
            raise BadConfig(
                f"{layout.root} belongs to no store, so there is nothing to detach; open it as it is"
            )
        if layout.membership.exists() and not copy:
            view = SignedMembership.read(contents(layout.membership), None).view
            identity = decode_identity(contents(layout.identity), layout.metadata_dir)
            for member in view:
                at_home = identity.at_home and member.id == identity.replica
                if at_home or place(member.where) == place(str(layout.root)):
                    raise BadConfig(
                        f"{layout.root} is a replica at its own location, not a copy; `laila replicas members remove "
                        f"{member.where}` removes it from its store. A snapshot of a whole disk looks like the "
                        "replica itself, and so does a copy at the same path on another machine: detach those with "
                        "--copy"
                    )
    with reported(f"detach {layout.root}"), contextlib.ExitStack() as held:
        stripes = held.enter_context(contextlib.closing(Stripes(layout)))
        layout.make_metadata_dirs()
        changes = {
            name: held.enter_context(stripes.record(name)) for name in ("stamp", "membership", "ballot")
        }
        for name in reversed(changes):  # the identity goes last: until then the replica remains a clone
            changes[name].remove(layout.records[name])
        sync_directory(layout.metadata_dir)


def detach_pool(pool: Pool, store: str = "store") -> None:
    """Like `detach`, for a copied pool such as a copied SQLite file. Raises StorageError."""
    from laila.stores.replicated.storage.pool_layout import PoolLayout

    layout = PoolLayout(pool, store)
    layout.check_format(repr(pool))
    for key in (layout.ballot, layout.membership, layout.identity):  # in the order of `detach`
        pool.delete(key)


def same_directory(first: Replica, other: Replica) -> bool:
    """Return whether both replicas are the same directory on this machine, even through a link or a mount."""
    paths = Path(first.where), Path(other.where)
    try:
        return all(path.is_absolute() for path in paths) and paths[0].samefile(paths[1])
    except OSError:
        return False


def _check(replica: Replica, name: str, number: int) -> Health:
    """Check a name, under the replica's own membership when that is newer."""
    try:
        return replica.check(name, number)
    except MembershipStale as error:
        return replica.check(name, error.number)


# -- identity records, and where they were written --


def encode_identity(identity: ReplicaIdentity, home: str | os.PathLike[str]) -> bytes:
    fields = {
        "store": identity.store,
        "replica": identity.replica,
        "rebuilding": identity.rebuilding,
        "life": identity.incarnation,
        "home": _home_of(home),
    }
    return json.dumps(fields).encode()


def decode_identity(record: bytes, home: str | os.PathLike[str]) -> ReplicaIdentity:
    """Decode an identity record. `home` is where it is now. Raises Corrupt."""
    try:
        fields = json.loads(record)
        store, replica, rebuilding = fields["store"], fields["replica"], fields["rebuilding"]
        incarnation, written = fields.get("life", ""), fields.get("home")
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Corrupt("it is not an identity record") from error
    if [type(value) for value in (store, replica, rebuilding, incarnation)] != [str, str, bool, str]:
        raise Corrupt("a field has the wrong type")
    known = type(written) is list and [type(part) for part in written] == [str, str]
    at_home = written[1:] == _home_of(home)[1:] if known else None
    return ReplicaIdentity(store, replica, rebuilding, incarnation, at_home)


def original_of(record: bytes, home: str | os.PathLike[str]) -> str:
    """Return the path where an identity was written if something other than `home` exists there, or else ""."""
    written: str = json.loads(record)["home"][0]
    try:
        return "" if Path(written).samefile(home) else written
    except OSError:
        return ""


def _home_of(path: str | os.PathLike[str]) -> list[str]:
    """Return the real path and its file system and inode numbers, or an empty list if the path does not exist."""
    try:
        numbers = f"{os.statvfs(path).f_fsid:x}.{os.stat(path).st_ino:x}"  # noqa: PTH116  # beside statvfs
    except OSError:
        return []
    return [os.path.realpath(path), numbers]
