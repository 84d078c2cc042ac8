"""Finds the applications on replicas, and what each has stored. The leader adds the rows up (storage/measures.py)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from laila.coordination.application_table import split_application
from laila.coordination.survey import ENTRIES, StoredItem, Survey, SurveyBuilder
from laila.coordination.table import FILE_SPACE
from laila.pools.applications import entry_name
from laila.pools.ids import APPLICATION_ENTRY, application_entry, split_application_entry
from laila.replication.client import END, Client, in_snapshot
from laila.replication.commands import APPLICATION_LABEL, ENTRY, FILE, FILE_SUFFIX, NAME_LABEL, ROW
from laila.replication.protocol import ANY, Directories, Measure, Measured, after_directory
from laila.system.runtime.activity import checkpoint

_SIZE_BYTES = 8
"""The summary of an entry's row has this many bytes before the header."""


def applications_on(client: Client) -> set[str]:
    """Return the owners of the rows, which may include "" for no application. It takes a look-up for each."""
    with_entries = _directories(client, APPLICATION_LABEL, of_labels=True)
    with_rows = (split_application(space)[0] for space in _directories(client, ROW, of_labels=False))
    return {*with_entries, *with_rows}


def _directories(client: Client, prefix: bytes, *, of_labels: bool) -> Iterator[str]:
    start = prefix
    more = True
    while more:
        found, more = client.read(Directories(ANY, start, prefix + END, of_labels))
        for directory in found:
            start = after_directory(directory)
            if directory.endswith(b"/"):
                yield _text(directory[len(prefix) : -1])
        checkpoint()


def survey_replicas(client: Client, application: str, largest: int) -> Survey:
    """Return what `Table.survey` does, at one revision."""
    requests = _requests(client, application, largest)
    survey = in_snapshot(client, partial(_measure, client, requests, largest))
    entries = [item.name for item in survey.largest if item.space == ENTRIES]
    rows = client.get([ENTRY + key.encode() for key in entries], values=False) if entries else []
    headers = {
        key: row.summary[_SIZE_BYTES:] for key, row in zip(entries, rows, strict=True) if row and row.summary
    }
    for index, item in enumerate(survey.largest):
        if item.space == ENTRIES:
            name = entry_name(split_application_entry(item.name)[1], headers.get(item.name, b""))
            survey.largest[index] = item._replace(name=name)
    return survey


def _requests(client: Client, application: str, largest: int) -> dict[str, Measure]:
    """Return the first request for each space that the application may have."""

    def request(prefix: bytes, suffix: str = "", has_suffix: bool = True, label: bytes = b"") -> Measure:
        return Measure(ANY, b"", prefix, prefix + END, 0, suffix.encode(), has_suffix, label, largest)

    if application:
        directory = application_entry(application, "").removesuffix(APPLICATION_ENTRY).encode()
        label = APPLICATION_LABEL + directory + NAME_LABEL
        requests = {ENTRIES: request(ENTRY + directory, APPLICATION_ENTRY, True, label)}
    else:
        requests = {ENTRIES: request(ENTRY, APPLICATION_ENTRY, False, NAME_LABEL), FILE_SPACE: request(FILE)}
    for full_space in _directories(client, ROW, of_labels=False):
        owner, space = split_application(full_space)
        if owner == application:
            requests.setdefault(space, request(ROW + f"{full_space}/".encode()))
    return requests


def _measure(client: Client, requests: dict[str, Measure], largest: int, snapshot: bytes) -> Survey:
    builder = SurveyBuilder(largest)
    for space, request in requests.items():
        following: tuple[bytes, int] | None = request.start, 0
        while following is not None:
            step = replace(request, snapshot=snapshot, start=following[0], position=following[1])
            measured = Measured(*client.request(step))
            builder.add(space, measured.labelled if space == ENTRIES else measured.rows, measured.size)
            for size, key in measured.largest:
                builder.consider(StoredItem(size, space, _name_in(key)))
            following = measured.following
            checkpoint()
    return builder.build()


def _name_in(key: bytes) -> str:
    """Return the name of a row of the table, or the key of an entry's record in the whole pool."""
    text = _text(key[1:])
    if key.startswith(FILE):
        return text.removesuffix(FILE_SUFFIX)
    return text.partition("/")[2] if key.startswith(ROW) else text


def _text(name: bytes) -> str:
    return name.decode(errors="replace")
