"""Entries in a directory: one file each, complete or absent, on disk before a put returns.

Strategy: a write goes to a new file in `.tmp`, is fsynced and renamed over the old entry; then the directory is
fsynced. Files are never changed in place, so readers and writers, threads and processes need no lock: a reader gets the
old file or the new one. A read verifies a checksum over all data that it returns. Only `swap` needs to exclude changes
between its comparison and its rename: it locks the file `.swap` exclusively, and all other renames and removals lock it
shared. A file server may take that lock away, so on a network volume each holder makes its changes through a staging
directory (system/files/staging.py), and each read revalidates the name first.

    root/3f/f69bf63a-dc0f-5a54-a7bc-92438d0f83df.rec    an entry; 3f is the low byte of the key's crc32
    root/.tmp/<writer>.tmp                              empty; locked while the writer lives
    root/.tmp/<writer>.tmp.<random>                     an unfinished file
    root/.format                                        the format of the directory (system/files/format_file.py)
    root/.swap                                          empty; locked (flock) for an instant at a time
    root/.staging/                                      the staging directories, on a network volume

Many entries are committed as a group: one sync of the file system replaces the fsyncs of all files, and a second one
those of all directories, where system/files/syncfs.py allows it.

record_format.py describes the content and the names of the files, unfinished_files.py the directory `.tmp`.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import secrets
import threading
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, ClassVar, NamedTuple

from laila.codec import Buffer, Encoded
from laila.errors import LailaError, StorageError
from laila.pools.backend import (
    REFUSALS,
    Backend,
    GroupCommitting,
    Peek,
    Searchable,
    Shared,
    Usage,
    after_change,
    before_change,
    check_key,
    encode_keys,
    encode_records,
    require_open,
)
from laila.pools.backends.unfinished_files import announce, remove_dead, write_records
from laila.pools.base import Pool, PoolCapabilities, pool_path
from laila.pools.record_format import (
    HASHED_SUFFIX,
    PREFIX_BYTES,
    RECORD_SUFFIX,
    content,
    decode_file_name,
    file_name,
    key_of,
    peek_many,
    unpack,
)
from laila.servers.server_clock import ServerClock
from laila.servers.store_argument import StoreArgument
from laila.system.files import inotify, syncfs
from laila.system.files.durable_files import (
    TEMPORARY,
    closing,
    identity,
    inside,
    make_directory,
    open_shared,
    refuse_links,
    reported,
    share,
    sync_directory,
    try_flock,
)
from laila.system.files.extents import BLOCK, Extent, has_extents
from laila.system.files.format_file import POOL, FormatFile
from laila.system.files.mounts import ONE_KERNEL, Disk, remember, require_mounted
from laila.system.files.record_locks import OPEN_FLAGS, RecordLock
from laila.system.files.revalidation import SMB, await_current, read_current, refresh_listing, revalidate
from laila.system.files.staging import DIRECT, Changes, Staging
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.memory.buffers import foreseen, same
from laila.system.runtime.backoff import doubling
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.forks import unlocked_in_child
from laila.system.runtime.subscriptions import FEED_TURN, Feed, Notifications

if TYPE_CHECKING:
    from laila.system.memory.spool import Placement

_Reader = Callable[[Path], tuple[Buffer | Extent, int]]

_SWAP = ".swap"
_STAGING = ".staging"
_CTIME_RESOLUTION = (
    10_000_000  # nanoseconds by which a file's time may be behind the clock: at most one tick of Linux
)
_MAX_CTIMES = 10_000
_MAX_CTIME_BATCH = (
    1000  # in a larger batch, reading each ctime costs more than the few fsyncs that it spares readers
)
LOCK_TIMEOUT = 30.0  # for other writers to finish; after that the write fails with EBUSY
_NO_LOCK_ERRNOS = (errno.ENOLCK, errno.ENOTSUP, errno.ENOSYS)


class FilesystemPool(Pool):
    """A durable pool in a directory, with one file per entry.

    The file and its directory are on disk before a put returns. Any number of threads and processes may share the
    directory. `put_many` is not atomic as a whole: each entry is replaced atomically, and all are written before the
    first is replaced, so a full disk changes nothing, but a crash may leave some entries new and some old. `count`,
    `keys` and `nbytes` (the total size of the files) list the whole directory.

    Several machines may share the directory if `laila volume check` finds its volume SAFE. An unchecked network volume
    is refused with UnsafeVolume. A write that a partition delayed until its lock was lost raises LockLost.

    Example:
        >>> from laila.pools import FilesystemPool
        >>> with FilesystemPool("entries") as pool:
        ...     pool["answer"] = 42
        >>> with FilesystemPool("entries") as pool:
        ...     pool["answer"]
        42

    Args:
        path: The directory, which is created if it is missing. A read-only one can still be read. The default is
            `laila/pools/NICKNAME` under `XDG_DATA_HOME` or `~/.local/share`.
        nickname: The name under which `laila.memory.extend` registers the pool by default.

    Raises:
        BadConfig: There is neither a path nor a valid nickname.
        StorageError: The directory cannot be opened, its disk is not mounted, or it has an unknown format.
        UnsafeVolume: Locks are known not to work on the volume, or nodes are known to read stale files there.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=True, blocking=True, shared=True)
    kind: ClassVar[str] = "filesystem"
    backend: FilesystemBackend

    def __init__(self, path: str | os.PathLike[str] | None = None, *, nickname: str | None = None) -> None:
        self.path = pool_path(path, nickname)
        super().__init__(FilesystemBackend(self.path), nickname)
        self.opener = partial(FilesystemPool, self.path)


class FilesystemBackend(Backend, Searchable, Shared, GroupCommitting):
    writes_in_order = False

    def __init__(self, path: Path) -> None:
        self.path = path
        self.where = str(path)
        self.argument = StoreArgument(f"filesystem:{path}")
        self._opening = unlocked_in_child(threading.Lock())
        self._thread = threading.local()
        self._writer_file: BinaryIO | None = None
        """The empty file of this writer, created on the first write."""
        self._process = 0
        """The process that created `_writer_file`. A forked child creates its own."""
        with reported(f"open the pool directory {self.path}"):
            if not self.path.is_dir() or not any(self.path.iterdir()):
                require_mounted(self.path)
            self._volume = VolumeGuard(self.path)
            self._volume.admit()
            self._begin()
            remember(self.path)
            refuse_links(
                self.path / TEMPORARY,
                self.path / _SWAP,
                *(self.path / f"{number:02x}" for number in range(256)),
            )
            self._sweep()

    def _begin(self) -> None:
        """Switch to the disk that is currently mounted at the pool's path, discarding state about any earlier one."""
        make_directory(self.path)
        self._format = FormatFile(self.path, self.path / ".format", POOL)
        self._format.check()
        self.close()
        self._known_shards: set[str] = set()
        self._synced: dict[str, int] = {}
        """Time of the last fsync of each directory, by its name, in nanoseconds since the epoch."""
        self._written: dict[str, int] = {}
        """ctime of the files that this process wrote last, by name; it has made them durable itself."""
        self._identity = identity(self.path)
        self._disk = Disk(self.path)
        self._is_local = self._disk.fstype in ONE_KERNEL
        self.commits_groups = syncfs.is_safe(self._disk.fstype)
        if not self._is_local:
            self.clock = ServerClock.of(self._server_time)

    def _server_time(self) -> float:
        """Return the time that the file server gives a new file. On SMB, the client sets that of a changed one."""
        self._check_root()
        with reported(f"read the time of the file server of {self.path}"):
            try:
                path = Path(self._unfinished())
                with closing(
                    os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
                ) as file:
                    seconds = os.fstat(file).st_mtime
                path.unlink()
            except OSError as error:
                if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM):
                    return SYSTEM.wall()  # this process cannot delete anything either
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                return (self.path / TEMPORARY).stat().st_mtime  # an earlier time of the server
            return seconds

    def clear(self) -> None:
        self._unlink([Path(entry.path) for entry in self._files()])

    def keys(self) -> list[str]:
        return list(foreseen(self.keys_named(""), len))

    def keys_named(self, prefix: str) -> Iterator[str]:
        with reported(f"list {self.path}"):
            keys = (self._key_of(Path(entry.path)) for entry in self._files())
            yield from (key for key in keys if key is not None)

    def _key_of(self, path: Path) -> str | None:
        return self._current(path, key_of) if path.suffix == HASHED_SUFFIX else key_of(path)

    def measure(self, *, sizes: bool) -> Usage:
        files = list(self._files())
        total = 0
        with reported(f"list {self.path}"):
            for entry in files if sizes else ():
                with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
                    total += (entry.stat() if self._is_local else self._current(Path(entry), os.stat)).st_size
        return Usage(len(files), total)

    def probe(self) -> None:
        self._check_root()
        with reported(f"read {self.path}"), os.scandir(self.path) as entries:
            next(entries, None)

    # -- reading -----------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        encoded = encode_keys(self, keys)
        self._format.check()
        read = self._reader(len(encoded))
        return [self._record(key, read) for key in encoded]

    def _reader(self, records: int) -> _Reader:
        """Return the function that gets the files of one read."""
        if self.spool is None:
            return content
        return partial(content, keep=partial(self._keep_open, self.spool.placement(records)))

    def _keep_open(self, placement: Placement, descriptor: int, size: int) -> Extent | None:
        def open_file() -> Extent:
            if self._is_local:
                return placement.spool.adopt(descriptor, size).content
            # A file server does not keep an open file that another machine replaces.
            blocks = (os.pread(descriptor, min(BLOCK, size - at), at) for at in range(0, size, BLOCK))
            return placement.spool.copy(blocks, size).content

        return placement.in_file(size, open_file)

    def _current[T](self, path: Path, read: Callable[[Path], T]) -> T:
        """Call `read` on the file that is at `path` now, whatever this machine has cached. Raises OSError."""
        if self._is_local:
            return read(path)
        attempt = partial(read_current, path, self._disk.fstype, partial(read, path))
        if self._disk.fstype not in SMB:
            return attempt()
        if getattr(self._thread, "has_lock", False):
            await_current(path, self._disk.fstype)
            return attempt()
        with contextlib.suppress(FileNotFoundError):
            return attempt()
        with self._settled():
            return attempt()

    def _settled(self) -> contextlib.AbstractContextManager[object]:
        """On SMB, keep writers out: an entry is missing for a moment while it is replaced (staging.py)."""
        if self._disk.fstype not in SMB or not os.access(self.path, os.W_OK):
            return contextlib.nullcontext()
        return self._changing(exclusive=True)

    def _record(self, key: bytes, read: _Reader) -> Encoded | None:
        path = self._file(key)
        with reported(f"read {path}"):
            try:
                data, changed = self._current(path, read)
                self._sync_if_recent(path, changed)
            except FileNotFoundError:
                self._check_root()
                return None
        return unpack(data, key, path)

    def _sync_if_recent(self, path: Path, changed: int) -> None:
        """Make another process's recent rename durable: an entry that was read once must survive a power failure."""
        if self._written.get(path.name) != changed and changed > self._synced.get(path.parent.name, -1):
            # The directory may be unreadable, though its files are not.
            with contextlib.suppress(PermissionError):
                self._sync([path.parent.name])

    def _sync(self, shards: Collection[str], syncfs_fd: int | None = None) -> None:
        """Make the names in these directories durable. `syncfs_fd`: see `_file_system`."""
        now = int(SYSTEM.wall() * 1e9) - _CTIME_RESOLUTION
        if syncfs_fd is None:
            for shard in shards:
                sync_directory(self.path / shard)
        elif shards:
            syncfs.sync(syncfs_fd)
        self._synced.update(dict.fromkeys(shards, now))

    @contextlib.contextmanager
    def _file_system(self, fsyncs: int) -> Iterator[int | None]:
        """Open the pool's directory for `syncfs.sync` if that should replace this many fsyncs; otherwise yield None."""
        if not (self.commits_groups and syncfs.is_faster(fsyncs)):
            yield None
            return
        with closing(os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as directory:
            # After an unmount the path leads to another file system.
            yield directory if os.fstat(directory).st_dev == self._identity[0] else None

    def peek(self, keys: Sequence[str]) -> list[Peek | None]:
        return peek_many(self._beginnings, encode_keys(self, keys))

    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]:
        return [self._read_if_stored(self._file(key), lambda path: _first_bytes(path, size)) for key in keys]

    def _read_if_stored[T](self, path: Path, read: Callable[[Path], T]) -> T | None:
        with reported(f"read {path}"):
            try:
                return self._current(path, read)
            except FileNotFoundError:
                self._check_root()
                return None

    def find(self, keys: Sequence[str]) -> list[bool]:
        return [self._is_stored(key) for key in encode_keys(self, keys)]

    def _is_stored(self, key: bytes) -> bool:
        # Unlike `stat`, opening a file always asks the file server.
        read: Callable[[Path], object] = _status if self._is_local else lambda path: _first_bytes(path, 0)
        return self._read_if_stored(self._file(key), read) is not None

    def _files(self) -> Iterator[os.DirEntry[str]]:
        """Yield the file of every entry. Only one shard's listing is in memory at a time."""
        self._check_root()
        with reported(f"list {self.path}"):
            with self._scan(self.path) as shards:
                names = [
                    each.name for each in shards if len(each.name) == 2 and each.is_dir(follow_symlinks=False)
                ]
            for name in names:
                with self._settled(), self._scan(self.path / name) as files:
                    entries = [file for file in files if file.name.endswith((RECORD_SUFFIX, HASHED_SUFFIX))]
                yield from entries

    def _scan(self, directory: Path) -> contextlib.AbstractContextManager[Iterator[os.DirEntry[str]]]:
        if not self._is_local:
            refresh_listing(directory)
        return os.scandir(directory)

    def _file(self, raw: bytes) -> Path:
        return self.path / _shard(raw) / file_name(raw)

    def _check_root(self) -> None:
        """Raise if the directory went away: its entries are then unreachable, not absent."""
        require_open(self)
        self._format.check()
        with reported(f"read {self.path}"):
            if self._is_here():
                return
            with self._opening:
                if not self._is_here() and self._disk.exchanged():  # and no other thread has done it
                    self._begin()
            if identity(self.path) != self._identity:
                raise StorageError(
                    f"{self.path} is not the directory that was opened; was its volume unmounted?",
                    reason="ESTALE",
                )

    def _is_here(self) -> bool:
        return self.path.is_dir() and identity(self.path) == self._identity

    # -- waiting for writes ------------------------------------------------------------------------------

    def fingerprint(self, key: str) -> object:
        path = self._file(check_key(key))
        revalidate(path, self._disk.fstype)
        with contextlib.suppress(OSError):
            return _fingerprint(path)
        return None

    def feed(self) -> Feed | None:
        return self._notifications if inotify.AVAILABLE else None

    def _notifications(self, keys: Collection[str]) -> Notifications:
        with contextlib.closing(inotify.ChangedNames()) as files:
            while True:
                files.add(self.path)
                for shard in self.path.glob("[0-9a-f][0-9a-f]"):
                    files.add(shard)
                yield keys
                # A name that gives no key is that of a new shard, or the hash of a long key.
                while None not in (written := set(map(decode_file_name, files.read(FEED_TURN)))):
                    yield filter(None, written)

    # -- writing -----------------------------------------------------------------------------------------

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        batch = encode_records(self, records)
        if not replace:
            batch = {key: record for key, record in batch.items() if not self._is_stored(key)}
        if batch:
            self._write(batch, replace=replace)

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        (encoded,) = encode_keys(self, [key])
        # Reading a large record under the lock would keep all other writers waiting.
        is_large = any(record and has_extents(record.buffers) for record in (before, after))

        def is_equal() -> bool:
            return same(self._record(encoded, self._reader(1)), before)

        def is_unchanged() -> bool:
            if not is_large:
                return is_equal()
            current = self._read_if_stored(self._file(encoded), _fingerprint)
            if current is None or compared is None:
                return current is None and before is None
            return current == compared or (current.prefix == compared.prefix and is_equal())

        if is_large:
            with before_change():
                compared = self._read_if_stored(self._file(encoded), _fingerprint)
                if not is_equal():
                    return False

        if after is None:
            return bool(self._unlink([self._file(encoded)], only_if=is_unchanged))
        # A new entry is linked, so that the file server refuses it even if this machine has missed the name.
        return self._write(
            {encoded: after}, replace=before is not None or self._is_local, only_if=is_unchanged
        )

    def write_group(self, items: Sequence[tuple[str, Encoded]]) -> set[str]:
        placed: dict[bytes, int] = {}
        what = f"{len(items)} entries in {self.path}"
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(LailaError), self._writing(what):
                self._check_root()
                syncfs_fd = stack.enter_context(self._file_system(len(items)))
                if syncfs_fd is not None:  # otherwise several workers fsync faster than this one
                    self._put_files(
                        {check_key(key): record for key, record in items}, True, placed, syncfs_fd
                    )
            if placed:
                with self._writing(what):
                    self._commit(placed, syncfs_fd)
        return {key.decode() for key in placed}

    def _write(
        self,
        batch: dict[bytes, Encoded],
        *,
        replace: bool,
        only_if: Callable[[], bool] | None = None,
    ) -> bool:
        """Write all files, then place them all, then make the names durable.

        `only_if` is called while other writers are locked out. Returns false, and changes nothing, if `only_if` does.
        """
        placed: dict[bytes, int] = {}
        with before_change():
            self._check_root()
        what = f"{len(batch)} entries in {self.path}" if len(batch) > 1 else self._file(next(iter(batch)))
        try:
            with after_change(self, placed), self._writing(what), self._file_system(len(batch)) as syncfs_fd:
                self._put_files(batch, replace, placed, syncfs_fd, only_if)
                self._commit(placed, syncfs_fd)
        except StorageError as error:
            if not placed and error.reason in REFUSALS:
                error.executed = "no"
            raise
        return bool(placed)

    def _commit(self, placed: dict[bytes, int], syncfs_fd: int | None) -> None:
        """Make the names of these keys durable, and remember the ctime of each file."""
        self._sync(set(map(_shard, placed)), syncfs_fd)
        self._written |= {file_name(key): changed for key, changed in placed.items() if changed >= 0}
        if len(self._written) > _MAX_CTIMES:
            self._written.clear()

    @contextlib.contextmanager
    def _writing(self, what: str | Path) -> Iterator[None]:
        """Raise an OSError of the block as StorageError."""
        try:
            with reported(f"write {what}"):
                yield
        except OSError:
            self._known_shards.clear()  # another process may have removed a directory
            raise

    def _put_files(
        self,
        batch: dict[bytes, Encoded],
        replace: bool,
        placed: dict[bytes, int],
        syncfs_fd: int | None,
        only_if: Callable[[], bool] | None = None,
    ) -> None:
        """Write all files durably, then name each and note its key and ctime in `placed`. No unfinished file stays."""
        shards: dict[str, list[bytes]] = {}
        for key in batch:
            shards.setdefault(_shard(key), []).append(key)
        self._make_shards(shards.keys() - self._known_shards)
        prefix = self._unfinished()
        unfinished = {key: f"{prefix}{number:x}" for number, key in enumerate(batch)}
        try:
            records = dict(zip(unfinished.values(), batch.items(), strict=True))
            write_records(records, self.path, fsync=syncfs_fd is None, is_local=self._is_local)
            if syncfs_fd is not None:
                syncfs.sync(syncfs_fd)
            with self._changing(exclusive=only_if is not None) as changes:
                if only_if is not None and not only_if():
                    return
                for shard, keys in shards.items():
                    with inside(self.path / shard) as directory:
                        for key in keys:
                            name = file_name(key)
                            if replace:
                                changes.replace(unfinished[key], name, directory)
                            elif not changes.create(unfinished[key], name, directory) and only_if:
                                return
                            del unfinished[key]
                            placed[key] = _ctime(name, directory) if len(batch) <= _MAX_CTIME_BATCH else -1
        finally:
            for path in unfinished.values():
                with contextlib.suppress(OSError):
                    Path(path).unlink()

    @holding
    def _changing(self, *, exclusive: bool) -> Iterator[Changes]:
        """Lock `.swap`, and yield the means to rename and remove files under that lock."""
        self._volume.require()
        on_smb = self._disk.fstype in SMB
        exclusive = exclusive or on_smb
        with self._swap_lock_on_smb() if on_smb else self._swap_lock(exclusive=exclusive):
            if self._is_local:
                yield DIRECT
                return
            with Staging(
                self.path, self.path / _STAGING, "swap", self._disk.fstype, shared=not exclusive
            ) as staging:
                self._thread.has_lock = True
                try:
                    yield staging
                finally:
                    self._thread.has_lock = False

    @holding
    def _swap_lock(self, *, exclusive: bool) -> Iterator[None]:
        """Lock `.swap` during a rename or removal: exclusively with `exclusive`, else shared."""
        try:
            descriptor = open_shared(self.path / _SWAP, os.O_RDWR | os.O_NOFOLLOW)
        except OSError as error:
            if exclusive or error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            yield  # no space even for an empty file: no swap has happened here yet, and deleting must work
            return
        with closing(descriptor):
            mode = fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH
            _lock_within(lambda: try_flock(descriptor, mode), self.path, self.clock, exclusive=exclusive)
            try:
                yield
            finally:
                # Closing is not enough: a child that was forked meanwhile has the descriptor too, and with it the lock.
                with contextlib.suppress(OSError):
                    fcntl.flock(descriptor, fcntl.LOCK_UN)

    @holding
    def _swap_lock_on_smb(self) -> Iterator[None]:
        path = self.path / _SWAP
        lock = RecordLock(path, lambda: open_shared(path, os.O_RDWR | os.O_NOFOLLOW | OPEN_FLAGS))
        with contextlib.closing(lock):
            _lock_within(lambda: lock.try_lock(shared=False), self.path, self.clock, exclusive=True)
            yield

    def _make_shards(self, shards: set[str]) -> None:
        """Create directories, and also fsync those that another process has just created but not yet fsynced."""
        for shard in shards:
            path = self.path / shard
            try:
                path.mkdir()
                share(path, self.path)
            except FileExistsError:
                revalidate(path, self._disk.fstype)
            refuse_links(path)
        if shards:
            sync_directory(self.path)
            self._known_shards |= shards

    def remove(self, keys: Sequence[str]) -> int:
        return self._unlink([self._file(key) for key in encode_keys(self, keys)])

    def _unlink(self, paths: Sequence[Path], only_if: Callable[[], bool] | None = None) -> int:
        gone: list[Path] = []
        self._check_root()
        with after_change(self, gone), reported(f"delete in {self.path}"):
            try:
                with self._changing(exclusive=only_if is not None) as changes:
                    if only_if is not None and not only_if():
                        return 0
                    for path in paths:
                        revalidate(path, self._disk.fstype)
                        with contextlib.suppress(FileNotFoundError), inside(path.parent) as directory:
                            if changes.remove(path.name, directory):
                                gone.append(path)
            finally:
                shards = {path.parent.name for path in gone}
                with self._file_system(len(shards)) as syncfs_fd:
                    self._sync(shards, syncfs_fd)
        return len(gone)

    def _unfinished(self) -> str:
        """Return a unique path prefix for new temporary files."""
        writer_file = self._writer_file
        if writer_file is None or self._process != os.getpid() or not Path(writer_file.name).exists():
            with self._opening:
                writer_file = self._writer_file
                if writer_file is None or self._process != os.getpid() or not Path(writer_file.name).exists():
                    self.close()
                    self._format.write()
                    writer_file = announce(self.path / TEMPORARY)
                    self._writer_file = writer_file
                    self._process = os.getpid()
        return f"{writer_file.name}.{secrets.token_hex(8)}"

    def _sweep(self) -> None:
        """Remove what dead writers left. Without permission to remove, all files stay."""
        with contextlib.suppress(OSError):
            for path in list((self.path / TEMPORARY).iterdir()):
                with contextlib.suppress(OSError):
                    remove_dead(path)

    def close(self) -> None:
        writer_file, self._writer_file = self._writer_file, None
        if writer_file is not None:
            with contextlib.suppress(OSError):  # an unmounted volume raised at an earlier call
                if self._process == os.getpid():
                    Path(writer_file.name).unlink()
            with contextlib.suppress(OSError):
                writer_file.close()


def _lock_within(try_lock: Callable[[], bool], path: Path, clock: Clock, *, exclusive: bool) -> None:
    """Wait for the lock. On a file system without locks, writers continue without one, and a swap is refused."""
    until = clock.now() + LOCK_TIMEOUT
    pauses = doubling(0.0005, 0.01)
    while True:
        try:
            if try_lock():
                return
        except OSError as error:
            if not exclusive and error.errno in _NO_LOCK_ERRNOS:
                return
            raise
        if clock.now() > until:
            raise StorageError(
                f"cannot write in {path}: other writers kept it locked for {LOCK_TIMEOUT:g} s (EBUSY)",
                reason="EBUSY",
            )
        clock.sleep(next(pauses))


def _shard(key: bytes) -> str:
    """The name of the directory of an entry."""
    return f"{zlib.crc32(key) & 0xFF:02x}"


def _ctime(name: str, directory: int) -> int:
    """The ctime of a file in nanoseconds; -1 if it is gone or cannot be read."""
    try:
        return os.stat(name, dir_fd=directory, follow_symlinks=False).st_ctime_ns
    except OSError:
        return -1


class _Fingerprint(NamedTuple):
    ctime: int
    prefix: bytes


def _fingerprint(path: Path) -> _Fingerprint:
    with path.open("rb", buffering=0) as file:
        return _Fingerprint(os.fstat(file.fileno()).st_ctime_ns, file.read(PREFIX_BYTES))


def _status(path: Path) -> os.stat_result:
    with inside(path.parent) as shard:
        return os.stat(path.name, dir_fd=shard, follow_symlinks=False)


def _first_bytes(path: Path, size: int) -> bytes:
    with inside(path.parent) as shard:
        descriptor = os.open(path.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=shard)
    with closing(descriptor):
        return os.read(descriptor, size)
