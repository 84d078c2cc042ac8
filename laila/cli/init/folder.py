"""Writes a project into a folder, and never replaces or changes a file that is there."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from laila.cli.init.ignore_files import require_untracked
from laila.cli.init.project import CLUSTER, SECRET, credentials, has_content
from laila.errors import BadConfig
from laila.system.files import durable_files
from laila.trust import authorities
from laila.trust.keyring import ReloadingKeyring
from laila.trust.secret import new_secret


def write_files(directory: Path, files: Mapping[str, bytes]) -> list[str]:
    """Write the files that are missing, and return their names.

    Raises BadConfig, before it writes anything, if one exists with other content. The same content is not a conflict,
    so an interrupted call can be repeated.
    """
    existing = [name for name in files if os.path.lexists(directory / name)]
    conflicts = [name for name in existing if not has_content(directory / name, files[name])]
    folders = {str(folder) for name in files for folder in Path(name).parents}
    conflicts += [name for name in sorted(folders) if (directory / name).is_file()]
    if conflicts:
        raise BadConfig(
            f"{directory.absolute()} already has {', '.join(conflicts)}; nothing was written. Move what is in the way, "
            "or name a new folder: laila init NAME"
        )
    missing = [name for name in files if name not in existing]
    for name in missing:
        _create(directory / name, files[name])
    return missing


def write_secrets(directory: Path) -> list[str]:
    """Create the secret and the credentials if they are missing, and return their names. Raises BadConfig."""
    # A container reads a mounted file as its own user, so only the folder can keep other users out.
    (directory / CLUSTER).chmod(0o700)
    holders = credentials(directory)
    missing = [name for name in (SECRET, *holders) if not os.path.lexists(directory / name)]
    if not missing:
        return []
    if SECRET in missing and len(missing) <= len(holders):
        raise BadConfig(
            f"{directory / SECRET} is missing, and a new secret would not match the credentials beside it; "
            "restore it, or delete those too"
        )
    if (directory / CLUSTER).is_symlink():
        raise BadConfig(
            f"{directory / CLUSTER} is a link, so ignore files would not hide a secret in it; move the folder here"
        )
    require_untracked(directory, missing)
    if SECRET in missing:
        _create(directory / SECRET, f"{new_secret()}\n".encode())
    secrets = ReloadingKeyring([directory / SECRET]).secrets
    for name, holder in holders.items():
        if name in missing:
            lines = [f"{authorities.credential(secret, holder)}\n" for secret in secrets]
            _create(directory / name, "".join(lines).encode())
    return missing


def _create(path: Path, content: bytes) -> None:
    """Create a whole file or none, which containers can read whatever the umask."""
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("xb")
    try:
        with file:
            os.fchmod(file.fileno(), 0o644)
            file.write(content)
            file.flush()
            durable_files.fsync(file.fileno())
    except BaseException:
        path.unlink()
        raise
