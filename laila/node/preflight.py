"""What a node requires of its machine. The start and `laila node --check` both ask here, and nothing is written.

A check usually runs beside the node that its settings are meant for. So a port or a directory that another process has
taken shows only at the start, and so does damaged data.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from laila.errors import BadConfig, LailaError
from laila.net.transport.tcp import bind
from laila.node.config import NodeConfig
from laila.node.pools import PoolConfig, open_pool
from laila.node.secrets import NodeSecrets
from laila.pools.schemes import SERVER_KINDS
from laila.system.files.container_storage import is_erased_by_restart
from laila.system.files.mounts import mount_of
from laila.system.files.volume_verdict import VolumeGuard
from laila.trust.identity import KEY_FILE, Identity

_ADVICE = {
    errno.EACCES: "grant this user permission, or choose another path",
    errno.EROFS: "choose a path on a writable file system",
    errno.ENOSPC: "free some space, or choose another path",
    errno.ENOTDIR: "choose a directory",
    errno.EEXIST: "choose a directory",
    errno.EISDIR: "choose a file",
}


def check(config: NodeConfig) -> NodeSecrets:
    """Raise BadConfig if the node cannot start here. Return its secrets, whose files may be pipes."""
    secrets = NodeSecrets(config)
    if config.state_dir is not None:
        with attribute_errors(config, "state_dir", f"{config.state_dir} cannot be written"):
            _require_directory(config.state_dir, os.W_OK)
        with attribute_errors(config, "state_dir"):
            if (config.state_dir / KEY_FILE).exists():
                Identity.load_or_create(config.state_dir)
    for pool in config.served_pools:
        if pool in config.pools:
            with attribute_errors(config, "pools", f"pool {pool.name!r} cannot be opened"):
                _check_pool(pool)
        else:
            with attribute_errors(config, "state_dir", "the default pool cannot be kept there"):
                _check_pool(pool)
    for replica in config.replicas:
        with attribute_errors(config, "replicas", f"replica {replica.name!r} cannot be opened"):
            _require_directory(replica.path, os.W_OK)
            if any(pool.path and pool.path.resolve() == replica.path.resolve() for pool in config.pools):
                raise BadConfig(f"{replica.path} is a pool's path too; give each its own")
            VolumeGuard(replica.path).admit()
            _require_lasting(replica.path, "put it on a volume")
    for volume in config.volumes:
        with attribute_errors(config, "volumes", f"{volume} cannot be used"):
            os.scandir(volume).close()
    if config.statefulset is not None and config.replicas:
        from laila.node.scaling import PodAddresses, ScaleReader  # few nodes need these

        with attribute_errors(config, "statefulset"):
            PodAddresses(config.statefulset, config.advertise)
            ScaleReader(config.statefulset, os.environ)
    return secrets


def check_addresses(config: NodeConfig) -> None:
    """Raise BadConfig if the node could not listen even on free ports. The start finds that out by listening."""
    for key, address in (("status", config.status), ("listen", config.listen)):
        with attribute_errors(config, key):
            try:
                bind(address.host, address.port).close()
            except BadConfig as error:
                if getattr(error.__cause__, "errno", None) != errno.EADDRINUSE:
                    raise


@contextlib.contextmanager
def attribute_errors(config: NodeConfig, key: str, what: str = "") -> Iterator[None]:
    """Turn an error in the block into a BadConfig that names `key` and the place where it was written."""
    prefix = f"{what}: " if what else ""
    try:
        yield
    except LailaError as error:
        raise config.problem(key, f"{prefix}{error}") from error
    except OSError as error:
        advice = _ADVICE.get(error.errno or 0, "choose another path")
        raise config.problem(key, f"{prefix}{error.strerror or error}; {advice}") from error


def _check_pool(pool: PoolConfig) -> None:
    if pool.kind in SERVER_KINDS:
        open_pool(pool).close()  # it reads the address, and contacts nobody
    elif pool.path is not None and pool.kind == "sqlite":
        from laila.pools.backends.sqlite_database import admitted_volume  # a stateless node needs no SQLite

        _require_file(pool.path)
        admitted_volume(pool.path.absolute())
    elif pool.path is not None:
        _require_directory(pool.path, os.R_OK)
        VolumeGuard(pool.path).admit()
    if pool.path is not None and pool.kind not in SERVER_KINDS:
        _require_lasting(pool.path, f"put it on a volume, or write {pool.name}=memory among the pools")


def _require_lasting(path: Path, advice: str) -> None:
    """Raise BadConfig if a restart of this node erases a path, as it does the scratch space of its container."""
    mount = mount_of(path)
    if is_erased_by_restart(mount):
        raise BadConfig(
            f"{path} ({mount.fstype}) is erased when this container or machine restarts; {advice}"
        )


def _require_file(path: Path) -> None:
    if path.is_dir():
        raise _error(errno.EISDIR)
    _require_directory(path.parent, os.W_OK)


def _require_directory(path: Path, access: int) -> None:
    """Raise OSError unless this user has the access to a directory, or could create it."""
    path = path.absolute()
    if path.is_symlink() and not path.exists():
        raise OSError(errno.ENOENT, f"{path} is a symbolic link to nothing")
    if not path.exists():
        _require_directory(path.parent, os.W_OK)
    elif not path.is_dir():
        raise _error(errno.ENOTDIR)
    elif not os.access(path, access | os.X_OK):
        is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
        raise _error(errno.EROFS if is_read_only else errno.EACCES)
    elif mount_of(path).fstype in ("proc", "sysfs"):  # root has access, but can create nothing
        raise _error(errno.EROFS)


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
