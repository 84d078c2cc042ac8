"""The files that the lab's commands read: as an editor saves them, far too large, and with hostile text."""

import gzip
import io
import json
import os
import subprocess
import sys
import tracemalloc
from pathlib import Path

import pytest

from laila.cli.lab import histories
from laila.cli.main import main
from laila.errors import BadConfig
from laila.finder.campaign import known_findings
from laila.finder.campaign.saved_schedules import SavedSchedules
from laila.finder.effects import case
from laila.system.display import terminal
from laila.system.display.formatting import hanging, plain_log

EVENTS = [(0, "invoke", "write", 1), (0, "ok", "write", 1), (1, "invoke", "read", None), (1, "ok", "read", 2)]
OPERATION = {
    "what": "invoke",
    "workload": "register",
    "client": "a",
    "node": "a",
    "key": "k",
    "outcome": "ok",
}
HISTORIES = {
    "laila": "".join(
        json.dumps(OPERATION | fields) + "\n"
        for fields in (
            {"op": "write", "start": 1, "end": 2, "value": 1},
            {"op": "read", "start": 3, "end": 4, "result": 2},
        )
    ),
    "json": json.dumps(
        [dict(zip(("process", "type", "f", "value"), event, strict=True)) for event in EVENTS], indent=1
    ),
    "edn": "".join(
        f"{{:process {p}, :type :{kind}, :f :{f}, :value {value or 'nil'}}}\n" for p, kind, f, value in EVENTS
    ),
    "log": "".join(f"{p}\t:{kind}\t:{f}\t{value or 'nil'}\n" for p, kind, f, value in EVENTS),
}


def save_on_windows(file, text):
    file.write_text(text, "utf-8-sig", newline="\r\n")


def judge(file, capsys):
    code = main(["lab", "judge", str(file), "--as", "register"])
    return code, *capsys.readouterr()


@pytest.mark.parametrize("kind", HISTORIES)
def test_a_history_gets_the_same_verdict_however_it_was_saved(tmp_path, capsys, kind):
    file = tmp_path / "history"
    file.write_text(HISTORIES[kind])
    clean = judge(file, capsys)
    save_on_windows(file, HISTORIES[kind])
    assert judge(file, capsys) == clean
    assert clean[0] == 1


def test_known_findings_and_schedules_are_the_same_however_they_were_saved(tmp_path):
    save_on_windows(tmp_path / "known", "race-more:POST_/a:b@db # later\n")
    assert known_findings.read(str(tmp_path / "known")) == {"race-more:POST_/a:b@db": "later"}
    schedules = SavedSchedules(tmp_path, "shop")
    schedules.add("kill@a")
    save_on_windows(schedules.path, "kill@a\npause@b\n")
    assert schedules.load() == ["kill@a", "pause@b"]


@pytest.mark.real
@pytest.mark.linux
@pytest.mark.parametrize(
    ("name", "size", "command", "message"),
    [
        ("history", 3 << 30, "judge history --as register", "longer than 2147483648 bytes"),
        ("history", 1 << 30, "judge history --as register", "not enough memory"),
        ("history.jsonl", 3 << 30, "recheck .", "longer than 2147483648 bytes"),
        ("race.json.gz", 3 << 30, "recheck race.json.gz", "at most 268435456 bytes"),
        ("known", 3 << 30, "races --known known -- true", "longer than 16777216 bytes"),
    ],
)
def test_a_huge_file_is_refused_with_little_memory(tmp_path, name, size, command, message):
    with (tmp_path / name).open("wb") as file:
        file.truncate(size)
    done = subprocess.run(
        ["sh", "-c", f'ulimit -v 500000; exec "$0" lab {command}', Path(sys.executable).with_name("laila")],
        cwd=tmp_path,
        env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == (2 if message == "not enough memory" else 65)
    assert message in " ".join(done.stderr.split())
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "text", [f"{'a.' * 40}b = 1", f"a = {'[' * 5000}{']' * 5000}", "#" * (20 << 20)], ids=len
)
def test_a_topology_past_a_limit_has_no_verdicts_exit_code(tmp_path, text):
    (tmp_path / "mine.toml").write_text(text)
    assert main(["lab", "check", str(tmp_path / "mine.toml")]) == 65


def test_a_recording_that_unpacks_to_too_much_is_refused_without_keeping_it():
    packed = gzip.compress(bytes(1 << 20)) * (1 + (case.MAX_BYTES >> 20))
    tracemalloc.start()
    try:
        with pytest.raises(BadConfig, match="unpacks to more than 268435456 bytes"):
            case.decode(packed)
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def test_a_crash_of_the_lab_does_not_have_the_exit_code_of_a_violation(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(histories, "judge_file", lambda *_: 1 / 0)
    code, _, error = judge(tmp_path / "history", capsys)
    assert code == 2
    assert "Traceback" in error
    assert "the lab has failed with ZeroDivisionError" in error


def test_a_key_of_a_history_stays_text_on_its_line(tmp_path, capsys):
    file = tmp_path / "history"
    file.write_text(HISTORIES["laila"].replace('"k"', json.dumps("k\x1b[2J\x9b\nok: forged")))
    _, text, _ = judge(file, capsys)
    assert "key k\\x1b[2J\\x9b\\nok: forged:" in text
    assert all(line.isprintable() and not line.startswith("ok") for line in text.split("\n"))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("a\x1b]0;title\x07\rb\u202e", "a\\x1b]0;title\\x07\\rb\\u202e"),
        ("größe ✔\r\nnext", "größe ✔\nnext"),
        ("output:\n  ::error::forged", "output:\n  :\\:error::forged"),
        ("a ##[error]b ##vso[task.complete]", "a #\\#[error]b #\\#vso[task.complete]"),
        ("::1 and tests/a.py::test_b", "::1 and tests/a.py::test_b"),
    ],
)
def test_nothing_that_the_lab_prints_is_a_command_to_a_terminal_or_to_ci(text, shown):
    stream = io.StringIO()
    terminal.write(text, stream)
    assert stream.getvalue() == f"{shown}\n"


def test_the_line_of_a_step_stays_text():
    assert terminal.abridge("a\x1b[2J\nb", 80) == "a\\x1b[2J b"
    assert hanging("failed: a\nOK: forged\n  indented") == "failed: a\n    OK: forged\n  indented"


def test_a_log_loses_its_colours_and_shows_other_control_characters():
    assert plain_log(b"\x1b[31mred\x1b[0m\t\x1b[2J\xff\r\n") == "red\t\\x1b[2J\\xff\n"
