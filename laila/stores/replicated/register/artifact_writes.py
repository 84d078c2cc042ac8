"""The writes of artifacts.

Saving a new artifact and forgetting a name are plain writes: they follow the current version, whatever that is. Saving
a loaded artifact is conditional: the current version must be the one that was loaded. The file of a version contains
its history, from which a preempted write learns whether it took effect.
"""

from __future__ import annotations

from dataclasses import dataclass
from weakref import WeakKeyDictionary

from laila.artifacts import Artifact, Signer, create_maif
from laila.artifacts.signing import agent_id_of
from laila.errors import AlreadyPublished, BadValue, OutcomeUnknown
from laila.stores.replicated.model.configuration import WRITE
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.upload_order import UploadOrder
from laila.stores.replicated.model.version_file import SMALL, VersionFile
from laila.stores.replicated.model.versions import VersionInfo
from laila.stores.replicated.register.contention import Preempted
from laila.stores.replicated.register.proposer import VersionProposer, Write
from laila.stores.replicated.register.quorum_register import QuorumRegister

_unconfirmed = WeakKeyDictionary[Artifact, VersionInfo]()
"""The proposals of conditional saves that ended with an unknown outcome, which the next save finds out."""


def save(
    proposer: VersionProposer,
    name: str,
    artifact: Artifact,
    signer: Signer,
    limit: TimeLimit,
    *,
    if_absent: bool = False,
) -> None:
    """Implement `ReplicatedStore.save`. The artifact becomes the new version, unless that certainly was not saved."""
    version = artifact.version
    if version is not None and version.name != name:
        raise BadValue(
            f"this artifact is version {version.sequence} of {version.name!r}, and cannot be saved as {name!r}: save "
            "a copy() of it"
        )
    if version is not None and version.tombstone:
        raise BadValue(f"this is the tombstone of {name!r}; create a new artifact, or use forget()")
    before = artifact.snapshot()
    write = _ArtifactWrite(
        proposer.register, name, before, signer, limit, if_absent, earlier=_unconfirmed.get(artifact)
    )
    write.needs_ballots = if_absent or version is not None
    try:
        proposer.write(name, write, limit)
        _unconfirmed.pop(artifact, None)
    except BaseException:
        if write.proposal is not None and write.needs_ballots:
            _unconfirmed[artifact] = write.proposal.info
        raise
    finally:
        if write.proposal is not None:
            artifact.continue_from(write.signed, before)


def forget(proposer: VersionProposer, name: str, signer: Signer, limit: TimeLimit) -> bool:
    """Write a tombstone, and return whether the artifact existed."""
    write = _ArtifactWrite(
        proposer.register, name, create_maif(agent_id_of(name)), signer, limit, tombstone=True
    )
    write.needs_ballots = False
    return (
        write.applies(proposer.register.agreed(name, limit))
        and proposer.write(name, write, limit) is not None
    )


@dataclass(eq=False, repr=False)
class _ArtifactWrite(Write):
    """Each attempt signs its own snapshot of `artifact`, because signing fixes the version number."""

    _register: QuorumRegister
    name: str
    artifact: Artifact
    signer: Signer
    limit: TimeLimit
    if_absent: bool = False
    tombstone: bool = False
    earlier: VersionInfo | None = None

    def __post_init__(self) -> None:
        self.signed = self.artifact
        """The artifact of the last proposal."""

    def applies(self, current: VersionInfo | None) -> bool:
        artifact, exists = self.artifact, current is not None and not current.gone
        if self.tombstone:
            return exists
        if self.if_absent and exists and artifact.version is None:
            raise AlreadyPublished(f"another process has created {self.name!r} meanwhile: edit it again")
        if current is None or artifact.version is None:
            return True
        if not _descends_from(artifact, current):
            if self._was_saved_earlier(current):
                return False
            what = "it was forgotten" if current.gone else f"version {current.sequence} was saved"
            raise AlreadyPublished(
                f"this artifact is version {artifact.sequence} of {self.name!r}, and {what} since: load it again and "
                "add to that, or save a copy() of this one in its place"
            )
        return self._is_new_version or artifact.sequence > current.sequence

    def successor(self, current: VersionInfo | None) -> VersionFile:
        artifact, members = self.artifact.snapshot(), self._register.members
        sequence, root = (0, "") if current is None else (current.sequence, current.root)
        if current is not None and artifact.sequence + self._is_new_version > sequence + 1:
            artifact = self._without_gap(current)
        version = artifact.version
        if version is None:
            artifact.name_as(self.name, sequence=sequence + 1, parent=root, tombstone=self.tombstone)
        elif self._is_new_version or version.sequence == sequence:
            artifact.name_as(
                self.name, sequence=version.sequence + 1, parent=version.root, fence=version.fence
            )
        copy = VersionFile.encode(self.name, artifact, self.signer, members.trust)
        self.limit.restart(members.timeouts.clock.now())  # signing a large artifact is slow
        if copy.size > SMALL:
            copy.order = UploadOrder(members.view.needed(WRITE), self.limit.end, members.timeouts)
        self.signed = artifact
        return copy

    def took_effect(self, proposal: VersionInfo, later: VersionInfo) -> bool | None:
        history = self._stored().history
        if history and history[0].sequence > later.sequence:
            # A plain write that is only proposed may never replace anything.
            history = self._stored(chosen=True).history
        for version in history:
            if version.sequence == proposal.sequence + 1:
                return version.parent == proposal.root
        # A plain write has begun a new history since. Whether or not this one got its number, it can count as having
        # happened just before that write, unless it has a condition.
        return None if self.needs_ballots else True

    def _was_saved_earlier(self, current: VersionInfo) -> bool:
        """Return whether this repeats a save that took effect. Its caller must not add the items again."""
        earlier = self.earlier
        if earlier is None or self._is_new_version or earlier.root != self.artifact.root:
            return False
        won = current.sequence > earlier.sequence and self.took_effect(earlier, current)
        if won is None:
            raise OutcomeUnknown(
                f"the outcome of the earlier save of this artifact is unknown, because {self.name!r} has been replaced "
                "since; load it before you save again"
            )
        return won

    @property
    def _is_new_version(self) -> bool:
        """Whether signing the artifact gives it another number than it has."""
        return self.artifact.changed or self.artifact.signer != self.signer.public_key.hex()

    def _without_gap(self, current: VersionInfo) -> Artifact:
        """Combine the versions that the store never got. A skipped number could still be won by a competitor."""
        if self.artifact.history[0].sequence > current.sequence:
            return self.artifact.copy()
        base = self._stored()
        if base.digest != current.tag.digest:
            raise Preempted
        return self.artifact.squashed_onto(base)

    def _stored(self, *, chosen: bool = False) -> Artifact:
        """Return the newest stored version. Even if it is only proposed, its history is decided."""
        copy = self._register.read(self.name, self.limit, write_back=chosen)
        if copy is None:
            raise Preempted
        return copy.artifact(self._register.members.trust)


def _descends_from(artifact: Artifact, newest: VersionInfo) -> bool:
    """Return whether the newest version is this artifact's own, in its history, or its predecessor."""
    if (artifact.sequence, artifact.root) == (newest.sequence, newest.root):
        return artifact.digest == newest.tag.digest
    if newest.sequence >= artifact.sequence:
        return False
    return any(newest.root in (version.root, version.parent) for version in artifact.history)
