"""The records of a task, as far as a backup and a restore need to understand them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from laila.artifacts import TrustSet
from laila.artifacts.stores.agents.records import Claim, Result
from laila.artifacts.stores.agents.signatures import Signatures, SignedFile
from laila.artifacts.stores.agents.task_logs import Record
from laila.errors import ArtifactCorrupt


class IntactRecord(NamedTuple):
    data: bytes
    file: SignedFile
    content: Claim | Result


@dataclass(frozen=True, slots=True)
class TaskRecords:
    """The intact claims, releases and results of a task, in order, and whether it has other records too."""

    records: list[IntactRecord]
    is_damaged: bool = False

    @classmethod
    def parse(cls, task_id: str, files: Iterable[bytes], signatures: Signatures) -> TaskRecords:
        records = [_intact(task_id, data, signatures) for data in files]
        return cls([record for record in records if record], None in records)

    @property
    def results(self) -> list[IntactRecord]:
        return [record for record in self.records if isinstance(record.content, Result)]

    def trusted_by(self, trust: TrustSet) -> TaskRecords:
        return TaskRecords(
            [
                record
                for record in self.records
                if trust.trusts(bytes.fromhex(record.file.signer), record.file.certificate)
            ]
        )


def files_of(log: Iterable[Record], public: Record | None) -> list[bytes]:
    """Return the files in a log, and the public result if a public MAIF program has written only that."""
    files = [record.data for record in log if not record.is_void]
    return files if public is None or public.data in files else [*files, public.data]


def _intact(task_id: str, data: bytes, signatures: Signatures) -> IntactRecord | None:
    if (file := signatures.intact(data)) is None:
        return None
    try:
        content = file.record(_content, task_id)
    except ArtifactCorrupt:
        return None
    is_misplaced = isinstance(content, Result) and content.task_id != task_id
    return None if is_misplaced else IntactRecord(data, file, content)


def _content(text: str) -> Claim | Result:
    try:
        return Claim.parse(text)
    except ValueError:
        return Result.parse(text)
