"""The secrets that a process holds now: the one that it uses, and others that it accepts during a rotation.

Listeners, dialers, signers and trust sets keep a keyring instead of a string, and ask it each time. So they follow a
changed secret file without a restart.

A string that equals the content of `LAILA_SECRET_FILE` follows that file. Programs written for the public library read
the file themselves.
"""

from __future__ import annotations

import hmac
import math
import os
import stat
import threading
import time
from collections.abc import Iterable, Sequence
from enum import IntEnum
from pathlib import Path
from typing import Any

from laila.errors import BadConfig
from laila.system.files.paths import local_path
from laila.system.files.text_files import read_text
from laila.system.runtime.forks import unlocked_in_child
from laila.trust.secret import (
    CONTAINER_SECRET,
    CREDENTIAL_PREFIXES,
    MAX_FILE_BYTES,
    SECRETS_DIR,
    check_secret,
    is_known,
    named_in,
    read_secrets,
)

RELOAD_INTERVAL = 0.5
"""Seconds between two reads of the files, and for which a change must be at rest before it counts."""
_USUAL_LENGTH = 43
"""The length of a secret from `new_secret`."""


class Role(IntEnum):
    """What a peer may do, by what it has proved. Each role includes the lower ones."""

    READ = 1
    """The peer has the read-only credential, or a named one that writes nowhere."""
    WRITE = 2
    """The peer has the read-write credential, or a named one that may write some application."""
    NODE = 3
    """The peer knows the cluster's secret."""


def role_of(secret: str) -> Role:
    """Return the role of whoever holds this secret or credential."""
    if not secret.startswith(CREDENTIAL_PREFIXES):
        return Role.NODE
    if named := named_in(secret):
        return Role.WRITE if named.writable else Role.READ
    return Role[secret.partition(".")[0].removeprefix("laila-").upper()]


class Keyring:
    """Secrets or credentials without duplicates, the process's own first. Raises WeakSecret."""

    def __init__(self, secrets: Iterable[str]) -> None:
        self.replace(secrets)

    @property
    def secrets(self) -> tuple[str, ...]:
        return self._secrets

    @property
    def own(self) -> str:
        """The secret with which this process connects and signs."""
        return self.secrets[0]

    def replace(self, secrets: Iterable[str]) -> None:
        self._secrets = tuple(dict.fromkeys(map(check_secret, secrets)))

    def proofs(self, challenge: str) -> list[str]:
        """Return each secret's answer to the challenge of a node's status port."""
        message = b"laila status port, version 1\0" + challenge.encode()
        return [hmac.digest(secret.encode(), message, "sha256").hex() for secret in self.secrets]

    def interchangeable(self, other: Keyring) -> bool:
        """Return whether both keyrings have the same secrets, now and later."""
        return self is other

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._secrets)}>"


class ReloadingKeyring(Keyring):
    """A keyring made of secrets and of files that contain some. Raises BadConfig and WeakSecret.

    The files are read again when the keyring is used, so it needs no thread and works after a fork. While one of them
    is unusable, the keyring keeps what it had, and `error` says why. `known` is what it has before the first read.
    """

    def __init__(self, sources: Sequence[str | Path], known: Sequence[str] = ()) -> None:
        self._sources = tuple(source.absolute() if isinstance(source, Path) else source for source in sources)
        self.files = tuple(source for source in self._sources if isinstance(source, Path))
        self.versions = file_versions(self.files)
        """The versions of the files from which the secrets were loaded."""
        self._seen = self.versions
        self.error: str | None = None
        self._lock = unlocked_in_child(threading.Lock())
        if known:
            super().__init__(known)
            self._read_at = -math.inf
            self._reloads = True
        else:
            self._read_at = time.monotonic()
            super().__init__(self._read())
            self._reloads = bool(self.files) and None not in self.versions  # a pipe can be read only once

    @property
    def secrets(self) -> tuple[str, ...]:
        if self._reloads and time.monotonic() - self._read_at >= RELOAD_INTERVAL:
            with self._lock:
                if time.monotonic() - self._read_at >= RELOAD_INTERVAL:
                    self._reload()
                    self._read_at = time.monotonic()
        return self._secrets

    def interchangeable(self, other: Keyring) -> bool:
        same_sources = isinstance(other, ReloadingKeyring) and self._sources == other._sources
        return same_sources and self.secrets == other.secrets

    def __reduce__(self) -> tuple[Any, ...]:
        return Keyring, (self.secrets,)  # the process that gets the copy may not have the files

    def reduce_for_child(self) -> tuple[Any, ...]:
        """Like `__reduce__`, for a process that sees the same files. Its copy follows them too."""
        if not self._reloads:
            return self.__reduce__()
        return ReloadingKeyring, (self._sources, self.secrets)

    def _read(self) -> list[str]:
        secrets: list[str] = []
        for source in self._sources:
            secrets += read_secrets(source, optional=bool(secrets)) if isinstance(source, Path) else [source]
        return secrets

    def _reload(self) -> None:
        before, self._seen = self._seen, file_versions(self.files)
        newest = max((version[1] for version in self._seen if version), default=0) / 1e9
        if self._seen != before and time.time() - newest < RELOAD_INTERVAL:
            return  # its writer may not have finished
        try:
            secrets = self._read()
            for file in self.files:
                self._require_complete(file)
        except BadConfig as error:
            if str(error) != self.error:
                import logging  # short commands do not load it

                logging.getLogger("laila.secret").warning("keeping the current secret: %s", error)
            self.error = str(error)
            return
        if file_versions(self.files) == self._seen:
            self.replace(secrets)
            self.versions = self._seen
            self.error = None

    def _require_complete(self, file: Path) -> None:
        """Raise BadConfig if the file's last line has no end, and looks like the beginning of a secret."""
        last = read_text(file, "write the file again", MAX_FILE_BYTES).rpartition("\n")[2].strip()
        if not last or last in self._secrets:
            return
        short = len(last) < min(_USUAL_LENGTH, len(self._secrets[0]))
        if short or any(known.startswith(last) for known in self._secrets):
            raise BadConfig(f"{file} seems to be cut short; write it again, with a newline after the secret")


Secret = str | Path | Keyring
"""A secret or a credential, the file that contains it, or a keyring."""


def file_versions(files: Iterable[Path]) -> list[list[int] | None]:
    """Return each file's inode and modification time, which reveal nothing of its content; None for no regular file."""
    versions: list[list[int] | None] = []
    for file in files:
        try:
            status = file.stat()
            versions.append([status.st_ino, status.st_mtime_ns] if stat.S_ISREG(status.st_mode) else None)
        except OSError:
            versions.append(None)
    return versions


def keyring_of(secret: Secret | None, also_accept: Sequence[str | Path] = ()) -> Keyring:
    """Return the keyring for a `secret` argument. Raises BadConfig and WeakSecret.

    None stands for the file in LAILA_SECRET_FILE, and so does that file's content, since many programs read it
    themselves. With that file come those in LAILA_ALSO_ACCEPT. A keyring is copied only to add secrets.
    """
    if isinstance(secret, Keyring):
        return ReloadingKeyring([*secret.secrets, *also_accept]) if also_accept else secret
    if isinstance(secret, str):
        secret = secret.removeprefix("\N{BYTE ORDER MARK}")  # the program has read the file itself
    file = _secret_file()
    if file is not None and (secret in (None, file) or _is_content(secret, file)):
        return ReloadingKeyring([file, *_also_accept_files(), *also_accept])
    return ReloadingKeyring([secret if isinstance(secret, Path) else check_secret(secret), *also_accept])


def cluster_keyring(secret: Secret | None = None) -> Keyring | None:
    """Return the keyring for a store, which may have no secret, and always accepts those in LAILA_ALSO_ACCEPT."""
    if isinstance(secret, Keyring):
        return secret
    if not secret and _secret_file() is None:
        if _also_accept_files():
            raise BadConfig(
                "LAILA_ALSO_ACCEPT needs a secret beside it; set LAILA_SECRET_FILE too, or unset it"
            )
        return None
    try:
        return keyring_of(secret or None, _also_accept_files())
    except BadConfig as error:
        raise BadConfig(f"the secret in {error} (see LAILA_SECRET_FILE and LAILA_ALSO_ACCEPT)") from error


def command_keyring(flag: str | None, also_accept: str | None = None) -> Keyring:
    """Return the keyring for a command. Raises BadConfig, naming the source.

    The secret is in `--secret-file`, or else LAILA_SECRET_FILE, or else where container engines mount it. Others are in
    `--also-accept`, or else LAILA_ALSO_ACCEPT.
    """
    named = flag or os.environ.get("LAILA_SECRET_FILE")
    if not is_known(flag):
        raise BadConfig(
            "no secret_file is set; name the nodes' secret with --secret-file or LAILA_SECRET_FILE"
        )
    others = _paths(also_accept) if also_accept else _also_accept_files()
    try:
        return ReloadingKeyring([local_path(named or CONTAINER_SECRET, "LAILA_SECRET_FILE"), *others])
    except BadConfig as error:
        source = "--secret-file" if flag else "LAILA_SECRET_FILE" if named else "default"
        raise BadConfig(f"secret_file ({source}){' or also_accept' if others else ''}: {error}") from error


def _secret_file() -> Path | None:
    """Return the file in LAILA_SECRET_FILE. The images always name one, also for containers that get no secret."""
    named = os.environ.get("LAILA_SECRET_FILE")
    if not named:
        return None
    file = local_path(named, "LAILA_SECRET_FILE")
    if file == CONTAINER_SECRET and _not_mounted(file):
        return None
    return file


def _also_accept_files() -> list[Path]:
    return [file for file in _paths(os.environ.get("LAILA_ALSO_ACCEPT", "")) if not _not_mounted(file)]


def _paths(text: str) -> list[Path]:
    return [local_path(name.strip(), "the file of a secret") for name in text.split(",") if name.strip()]


def _not_mounted(file: Path) -> bool:
    """Whether a file is missing from the directory in which container engines put secrets."""
    try:
        return file.is_relative_to(SECRETS_DIR) and not file.exists()
    except OSError:
        return False


def _is_content(secret: object, file: Path) -> bool:
    try:
        return isinstance(secret, str) and file.is_file() and secret.split()[:1] == read_secrets(file)[:1]
    except BadConfig, OSError:
        return False
