"""The records of a task, as far as a backup and a restore need to understand them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from laila.agents.records import Claim, Result, ends_other_claim
from laila.agents.signatures import Signatures, SignedFile
from laila.agents.task_logs import Record
from laila.artifacts import TrustSet
from laila.errors import ArtifactCorrupt


class IntactRecord(NamedTuple):
    data: bytes
    file: SignedFile
    content: Claim | Result

    def is_void_after(self, previous: IntactRecord | None) -> bool:
        """Return whether this record ends another claim than the one before it."""
        if previous is None or not isinstance(previous.content, Claim):
            return False
        return ends_other_claim(self.content, previous.content.lease)


@dataclass(frozen=True, slots=True)
class TaskRecords:
    """The intact claims, releases and results of a task, in order, and whether it has other records too."""

    records: list[IntactRecord]
    is_damaged: bool = False

    @classmethod
    def parse(
        cls, task_id: str, log: Iterable[bytes], signatures: Signatures, public: Record | None = None
    ) -> TaskRecords:
        """Leave out the records that are void by the rules in tasks.py. The `public` result always counts."""
        files = [data for data in log if not Record(data, "").is_void]
        if public is not None and public.data not in files:
            files.append(public.data)
        records: list[IntactRecord | None] = [None]
        for data in files:
            record = _intact(task_id, data, signatures)
            if record is None or not record.is_void_after(records[-1]) or (public and public.data == data):
                records.append(record)
        return cls([record for record in records if record], None in records[1:])

    @property
    def results(self) -> list[IntactRecord]:
        return [record for record in self.records if isinstance(record.content, Result)]

    def trusted_by(self, trust: TrustSet) -> TaskRecords:
        """Return the trusted records, without the claims that would then make a later record void."""
        kept: list[IntactRecord] = []
        for record in self.records:
            if trust.trusts(bytes.fromhex(record.file.signer), record.file.certificate):
                while kept and record.is_void_after(kept[-1]):
                    kept.pop()
                kept.append(record)
        return TaskRecords(kept)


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
