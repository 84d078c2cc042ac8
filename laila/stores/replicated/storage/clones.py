"""Clones of a replica: a directory that was copied with its housekeeping files, for example a backup by `cp -a`.

A clone has the identity of its original. Opened as a member, it would be brought up to date, which destroys the
backup. And two programs, one with the original and one with the clone in its list, would have quorums without a
common member. So a clone is refused while the original exists. `detach` makes it a replica that belongs to no store.

The stamp of a clone is that of its original, but tells another place. A place is a path, and the number of the file
system with that of the file or directory. The numbers stay the same at other mount points, in other containers and
after a rename. Only a snapshot of a whole disk may have the same numbers as the disk.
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
    """Return whether this state of a name is a mark of `is_clone`, and not an artifact that a replica has lost."""
    return (
        isinstance(found, Suspect)
        and found.reason == name
        and re.fullmatch(f"{_PROBE}[0-9a-f]{{32}}", name) is not None
    )


def is_clone(replica: Replica, original: Replica, number: int) -> bool:
    """Return whether `original` has the same identity as `replica` but is another place.

    The same place may be reached in two ways: by a link, a mount or a node. So a random name is marked as suspect in
    the original. If the mark is visible in `replica` too, both are one place. `number`: of the newest membership that
    `replica` knows. Raises what calls to `original` raise.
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
    """Remove the mark of `is_clone`. Return False if it was gone already."""
    with contextlib.suppress(StorageError):  # then the next repair clears it
        mark = _check(original, name, number).found
        if not isinstance(mark, Suspect):
            return False
        original.clear_suspect(name, None, mark.mark)
    return True


def detach(directory: str | os.PathLike[str], *, copy: bool = False) -> None:
    """Make a clone a replica of no store; its artifacts stay. The next store that is opened with it adopts them.

    Raises BadConfig for a directory that is no clone: it belongs to no store, or is a member in its own place, also one
    that a node serves. `copy`: the caller knows that it is a clone, though it looks like the member itself. Raises
    StorageError, and Corrupt for a damaged stamp.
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
                        f"{layout.root} is a replica in its own place, and no copy; `laila replicas members remove "
                        f"{member.where}` takes it out of its store. A snapshot of a whole disk looks like the replica "
                        "itself, and so does a copy at the same path of another machine: detach them with --copy"
                    )
    with reported(f"detach {layout.root}"), contextlib.ExitStack() as held:
        stripes = held.enter_context(contextlib.closing(Stripes(layout)))
        layout.make_metadata_dirs()
        for record in ("stamp", "membership", "ballot"):
            held.enter_context(stripes.record(record))
        # The stamp is the last: until then the replica remains a clone.
        for file in (layout.ballot, layout.membership, layout.identity):
            file.unlink(missing_ok=True)
        sync_directory(layout.metadata_dir)


def detach_pool(pool: Pool, store: str = "store") -> None:
    """`detach` for a copied pool, such as a copied SQLite file. Raises StorageError."""
    from laila.stores.replicated.storage.pool_layout import PoolLayout

    layout = PoolLayout(pool, store)
    layout.check_format(repr(pool))
    for key in (layout.ballot, layout.membership, layout.identity):  # in the order of `detach`
        pool.delete(key)


def same_directory(one: Replica, other: Replica) -> bool:
    """Return whether both replicas are one directory of this machine, also by a link or a mount."""
    paths = Path(one.where), Path(other.where)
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


# -- stamps, and the places where they were written --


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
    """Read a stamp; `home` is the place where it is now. Raises Corrupt."""
    try:
        fields = json.loads(record)
        store, replica, rebuilding = fields["store"], fields["replica"], fields["rebuilding"]
        incarnation, written = fields.get("life", ""), fields.get("home")
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Corrupt("it is no stamp") from error
    if [type(value) for value in (store, replica, rebuilding, incarnation)] != [str, str, bool, str]:
        raise Corrupt("a field is of the wrong type")
    known = type(written) is list and [type(part) for part in written] == [str, str]
    at_home = written[1:] == _home_of(home)[1:] if known else None
    return ReplicaIdentity(store, replica, rebuilding, incarnation, at_home)


def original_of(record: bytes, home: str | os.PathLike[str]) -> str:
    """Return the path where a stamp was written, if another file or directory than `home` is there; else ""."""
    written: str = json.loads(record)["home"][0]
    try:
        return "" if Path(written).samefile(home) else written
    except OSError:
        return ""


def _home_of(path: str | os.PathLike[str]) -> list[str]:
    """Return the path and the numbers; an empty list when there is no such path."""
    try:
        numbers = f"{os.statvfs(path).f_fsid:x}.{os.stat(path).st_ino:x}"  # noqa: PTH116  # beside statvfs
    except OSError:
        return []
    return [os.path.realpath(path), numbers]
