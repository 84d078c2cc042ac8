"""The file beside shared artifacts that keeps renewed key certificates: `<directory>/.laila/vouchers`.

Directories of replicas and of agents have it at the same path. Each certificate is verified with the secret
(artifacts/trust.py), so write access to the volume is not enough to certify a key.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from laila.artifacts import TrustSet
from laila.artifacts.head import read_head
from laila.artifacts.signing import certify
from laila.artifacts.trust import (
    CERTIFIED_KEY_SIZE,
    MAX_CERTIFICATES,
    CertifiedKey,
    Renewed,
    pack_certificates,
    unpack_certificates,
)
from laila.errors import ArtifactError, UntrustedSigner
from laila.stores.shared.store_directory import FORMAT, METADATA_DIR, SUFFIX, Fingerprint
from laila.system.files.durable_files import make_directory, replace_durably, reported_unless_missing
from laila.system.files.format_file import REPLICA_FORMATS, SHARED, FormatFile
from laila.system.files.mounts import Disk
from laila.system.files.revalidation import revalidate
from laila.trust.keyring import Keyring

_NOT_OURS = ("lost+found", ".snapshot")
"""Directories of the file system itself, which nodes cannot read or cannot write."""
_OF_AGENTS = (".clock", ".logs")
"""Subdirectories that mark the `agents` and `results` of a directory of agents, whose certificates cover both."""


class CertificateFile:
    """The key certificates of one directory. Thread-safe."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self._path = Path(directory) / ".laila" / "vouchers"
        self._fstype = Disk(Path(directory)).fstype
        self._read: tuple[list[CertifiedKey], Fingerprint | None] = ([], None)

    def read(self) -> list[CertifiedKey]:
        """The certificates, unverified; an empty list when the file cannot be read. Cheap while it is unchanged."""
        pairs, known = self._read
        revalidate(self._path, self._fstype)
        try:
            status = os.lstat(self._path)
            if known is not None and known.matches(status):
                return pairs
            fingerprint = Fingerprint.of(status)
            with self._path.open("rb") as file:
                pairs = unpack_certificates(file.read(MAX_CERTIFICATES * CERTIFIED_KEY_SIZE))
        except OSError:
            return []
        self._read = pairs, fingerprint
        return pairs

    def write(self, pairs: Iterable[CertifiedKey]) -> None:
        """Replace all certificates, durably and atomically. Raises StorageError."""
        with reported_unless_missing(f"write {self._path}"):
            make_directory(self._path.parent, below=self._path.parent.parent)
            replace_durably(self._path, pack_certificates(sorted(pairs)[:MAX_CERTIFICATES]))


def renew(directory: Path, secrets: Sequence[str]) -> Renewed:
    """Certify every key that is trusted under any of the secrets under all of them, and drop other certificates.

    The signers of untrusted artifacts keep theirs, so that a later call with the right secret can still renew them.
    Only heads are read. It is safe to repeat this, and to do it while the artifacts are in use. Raises StorageError.
    """
    FormatFile(directory, directory / FORMAT, SHARED, adopts=REPLICA_FORMATS).check()
    certificates = CertificateFile(directory)
    trust = TrustSet(secret=Keyring(secrets))
    trust.learn(certificates.read())
    keys: set[bytes] = set()
    unknown: set[str] = set()
    files = 0
    untrusted = 0
    with reported_unless_missing(f"read {directory}"):
        for path in _artifacts(directory):
            try:
                head = read_head(path)
                head.require(trust)
            except FileNotFoundError:  # it was replaced, or removed, just now
                continue
            except ArtifactError as error:
                if isinstance(error, UntrustedSigner):
                    unknown.add(error.signer)
                untrusted += 1
                continue
            files += 1
            if head.signer:
                keys.add(bytes.fromhex(head.signer))
    trust.learn(certificates.read())  # another node may have renewed them meanwhile
    pairs = {*trust.learned.pairs(), *((key, certify(secret, key)) for key in keys for secret in secrets)}
    kept = [(key, certificate) for key, certificate in certificates.read() if key.hex() in unknown]
    pairs.update(kept[: max(0, MAX_CERTIFICATES - len(pairs))])  # unverified ones must displace no others
    if pairs != set(certificates.read()):
        certificates.write(pairs)
    return Renewed(files, untrusted, len(keys))


def store_directories(volume: Path, on_error: Callable[[OSError], object]) -> Iterator[Path]:
    """Yield the directories of the stores and agents on a volume. Each has its own certificates."""

    def report(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            on_error(error)

    for parent, subdirectories, files in os.walk(volume, onerror=report):
        # Stores and agents also read directories in which only plain saves have written.
        has_artifacts = "results" in subdirectories or any(file.endswith(SUFFIX) for file in files)
        is_part_of_agents = any(name in subdirectories for name in _OF_AGENTS)
        if METADATA_DIR in subdirectories or (has_artifacts and not is_part_of_agents):
            yield Path(parent)
        subdirectories[:] = [
            name for name in subdirectories if name not in (METADATA_DIR, *_OF_AGENTS, *_NOT_OURS)
        ]


def _artifacts(directory: Path) -> Iterator[Path]:
    """Every artifact below, with tombstones and agents' files, and without those that were set aside as damaged."""

    def stop(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):  # agents may come and go during the walk
            raise error

    for parent, subdirectories, names in os.walk(directory, onerror=stop):
        subdirectories[:] = [
            subdirectory
            for subdirectory in subdirectories
            if subdirectory not in ("quarantine", "set-aside", "incoming", "staging", *_NOT_OURS)
        ]
        yield from (Path(parent, name) for name in names if name.endswith(SUFFIX))
