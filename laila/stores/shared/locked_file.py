"""The "w" block of `locked_artifact`, in which a program has the real path of an artifact.

`Artifact.save` ends with a rename, which the block intercepts. So each save becomes a version at once, or is refused
and changes nothing. A file that gets there by other means is published when the block ends; if it is refused, the
previous version is put back.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from laila.artifacts import Artifact, Head, TrustSet, storing
from laila.artifacts.file_writer import FileOutput
from laila.artifacts.input_buffer import READ_UP_TO
from laila.errors import AlreadyPublished, ArtifactError, ArtifactNotFound, BadValue, LailaError, LockLost
from laila.stores import lineage
from laila.stores.shared.publisher import BaseVersion, Publisher
from laila.stores.shared.store_directory import Fingerprint
from laila.stores.shared.store_locks import WriterHold
from laila.system.files.durable_files import reported_unless_missing, share
from laila.system.files.staging import intercepting
from laila.system.runtime.blocks import holding
from laila.system.runtime.interrupts import ignoring


class LockedFile:
    """The file of the artifact `name`, while `hold` has its lock."""

    def __init__(
        self,
        publisher: Publisher,
        name: str,
        path: Path,
        base: BaseVersion,
        hold: WriterHold,
        trust: TrustSet,
    ) -> None:
        self._publisher = publisher
        self._name = name
        self._path = path
        self._base = base
        self._hold = hold
        self._trust = trust
        self._published = _fingerprint(path)
        self._has_published = False
        self._previous: Artifact | None = None
        if isinstance(base.current, Head):
            with contextlib.suppress(ArtifactError):  # the block may be its repair
                self._previous = publisher.load_base(name, base)

    def publishing(self) -> contextlib.AbstractContextManager[None]:
        """Publish what the block writes. Raises ArtifactError, and like `Publisher.publish`."""
        return publishing_writes(self._path, self._publish_saved, self._publish_leftover)

    def _publish_saved(self, temporary: Path) -> None:
        try:
            artifact = Artifact.load(temporary)
        except FileNotFoundError:
            raise LockLost(
                f"a later holder of the lock {self._name!r} has removed this save; load it again and redo the work"
            ) from None
        storing.require_valid(
            artifact
        )  # any key will do: this process has signed it, and the store signs it again
        self._publish(artifact)
        temporary.unlink(missing_ok=True)

    def _publish_leftover(self) -> None:
        fingerprint = _fingerprint(self._path)
        if fingerprint == self._published:
            return
        try:
            self._hold.check()
        except LockLost:
            # After a save that has taken effect, the next holder may have changed the file.
            if self._has_published:
                return
            raise
        if fingerprint is None:
            self._publisher.write_tombstone(self._name, replace(self._base, current=None), self._hold)
            return
        try:
            with reported_unless_missing(f"read {self._path}"):
                artifact = Artifact.load(self._path, trust=self._trust)
            self._publish(artifact)
        except ArtifactError, AlreadyPublished, BadValue:
            self._put_back()
            raise

    def _publish(self, artifact: Artifact) -> None:
        publisher = self._publisher
        self._hold.check()
        lineage.require_name(self._name, artifact)
        self._base.require_fresh(
            self._name, artifact, self._load_previous, publisher.archive(self._name), was_stored=False
        )
        if self._previous is not None:
            publisher.keep(self._name, self._previous, artifact, self._hold)
        base = replace(self._base, current=publisher.read_current(self._name))
        publisher.write_version(self._name, artifact, base, self._hold)
        # The version is published, so nothing below may fail because the lock has been lost since.
        self._has_published = True
        self._published = _fingerprint(self._path)
        fence = max(base.next_fence, artifact.fence)
        self._base = replace(BaseVersion.of(artifact, self._published), next_fence=fence)
        self._previous = artifact
        if artifact.estimated_size > READ_UP_TO:  # it is mapped from the file that the block may overwrite
            with ignoring(LailaError, OSError):
                self._previous = publisher.load_base(self._name, self._base)

    def _load_previous(self) -> Artifact:
        if self._previous is None:
            raise ArtifactNotFound(f"{self._path} had no valid version")
        return self._previous

    def _put_back(self) -> None:
        if self._previous is not None:
            with self._hold.staging.guarding(self._path), FileOutput(self._path) as output:
                output.write_at(0, [storing.file_bytes(self._previous)])
                output.publish(durable=True, before=self._hold.check)
            share(self._path, self._path.parent)
        elif self._base.current is None:
            with reported_unless_missing(f"remove {self._path}"):
                self._hold.staging.remove(self._path)


@holding
def publishing_writes(
    path: Path, publish_saved: Callable[[Path], None], publish_leftover: Callable[[], None]
) -> Iterator[None]:
    """Publish each save to `path`, and in the end what got there by other means, even if the block raises."""
    try:
        with intercepting(path, publish_saved):
            yield
    except BaseException as error:
        try:
            publish_leftover()
        except LailaError as refusal:
            error.add_note(f"in addition, the file left at {path} was not published: {refusal}")
        raise
    publish_leftover()


def refusing_saves(name: str, path: Path, purpose: str) -> contextlib.AbstractContextManager[None]:
    """Make `Artifact.save` to `path` raise BadValue in a block that would not check or publish it."""

    def refuse(saved: Path) -> None:
        raise BadValue(
            f"{name!r} is locked for {purpose}, so nothing was saved to its file; save it in "
            f"locked_artifact({name!r}, 'w'), or use edit() without a save, which publishes when its block ends"
        )

    return intercepting(path, refuse)


def _fingerprint(path: Path) -> Fingerprint | None:
    with contextlib.suppress(FileNotFoundError), reported_unless_missing(f"stat {path}"):
        return Fingerprint.of(path.lstat())
    return None
