"""A saved case gives the same findings, and any other file is refused."""

from __future__ import annotations

import gzip
import json
from dataclasses import replace

import pytest

from laila.errors import BadConfig
from laila.finder.effects.case import FORMAT, Case, SavedCase, Setting, decode, encode
from laila.finder.effects.judge import judge, verdicts
from laila.finder.effects.recording import CommandRun, Recording
from laila.finder.effects.rows import Operation
from laila.finder.effects.writes import Target
from laila.lab.remote.calls import Protocol
from tests.finder.effects.recordings import (
    DOUBLE_INSERT,
    LOST_ROW,
    MISS,
    ORDER,
    READ,
    STORE,
    UNANSWERED,
    call,
    fault_case,
    race_case,
    record,
    summary,
    update,
)

ENCODED = encode(SavedCase(LOST_ROW, {}))
APPEND, APPEND_AGAIN = update("orders", note=("", "a")), update("orders", note=("a", "aa"))
LATE = Setting(late=((Target("db", "jobs", Operation.INSERT), ""),))
FILL = [READ, MISS, STORE]
CACHED = race_case(FILL, [[*FILL, READ]], [READ, MISS, *FILL, STORE])


def reply_case(path: str) -> Case:
    usual, other = (
        READ | {"fields": {path: checksum}, "lengths": {path: 1}} for checksum in (471147, 815081)
    )
    return race_case([ORDER, usual], [[ORDER, ORDER, usual]], [ORDER, ORDER, other])


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        (LOST_ROW, "lost"),
        (fault_case([ORDER, APPEND], record(ORDER, APPEND | UNANSWERED, APPEND_AGAIN)), "repeated"),
        (DOUBLE_INSERT, "race-more"),
        (replace(CACHED, setting=LATE), "written-by-read?"),
        (replace(CACHED, setting=replace(LATE, strict=("orders",))), "race-more"),
        (replace(DOUBLE_INSERT, replays=DOUBLE_INSERT.references[-1:]), "unrepeated?"),
        (reply_case("items.likes"), "race-reply"),
    ],
)
def test_a_round_trip_keeps_the_findings(case: Case, expected: str) -> None:
    before = judge(case).findings
    saved = decode(encode(SavedCase(case, verdicts(before))))
    after = judge(saved.case).findings
    assert saved.case.setting.late == case.setting.late
    assert (summary(after), saved.verdicts) == (expected, verdicts(after))
    assert [replace(finding, writes=(), ids=frozenset()) for finding in after] == [
        replace(finding, writes=(), ids=frozenset()) for finding in before
    ]


@pytest.mark.parametrize(
    "trial",
    [
        record(run=CommandRun(0, 1, 1, output="sesame", error="assert 'sesame' == ''")),
        record(call("", "broker", Protocol.UNKNOWN) | {"head": "PUB sesame", "context": "AUTH sesame"}),
        record(
            ORDER | {"digest": 471147, "ids": (471147,), "reply_ids": (471147,), "fields": {"pin": 471147}}
        ),
    ],
)
def test_output_payloads_and_checksums_are_not_saved(trial: Recording) -> None:
    content = gzip.decompress(encode(SavedCase(Case(trial, (trial,), Setting(trial)), {})))
    assert b"sesame" not in content
    assert b"471147" not in content


def test_a_json_key_of_a_reply_that_is_data_is_compared_but_not_saved() -> None:
    data = encode(SavedCase(reply_case("members.sesame.street@example.com.likes"), {}))
    assert b"sesame" not in gzip.decompress(data)
    assert summary(judge(decode(data).case).findings) == "race-reply"


def test_an_unknown_format_is_refused() -> None:
    content = json.loads(gzip.decompress(ENCODED)) | {"format": FORMAT + 1}
    with pytest.raises(BadConfig, match=f"format {FORMAT + 1}"):
        decode(gzip.compress(json.dumps(content).encode()))


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"{}", id="not compressed"),
        pytest.param(ENCODED[:-4], id="truncated"),
        pytest.param(ENCODED[:50] + bytes(8) + ENCODED[58:], id="overwritten"),
        pytest.param(gzip.compress(b"[]"), id="no object"),
        pytest.param(gzip.compress(b'{"format": %d, "case": 5}' % FORMAT), id="wrong type"),
    ],
)
def test_a_damaged_file_is_refused(data: bytes) -> None:
    with pytest.raises(BadConfig):
        decode(data)
