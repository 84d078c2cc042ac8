"""What the recorder of a persistent lab makes of the views that it gets, and how logs are merged."""

from types import SimpleNamespace

import pytest

from laila.lab.drivers.capabilities import Unsupported
from laila.lab.drivers.services import Service
from laila.lab.persistent.event_log import EventLog
from laila.lab.persistent.merged_logs import MergedLogs
from laila.lab.persistent.recorder import Recorder
from laila.lab.persistent.view import ActiveFault, LabView, NodeView


@pytest.fixture
def log(tmp_path):
    return EventLog(SimpleNamespace(path=tmp_path, created=0.0))


def view(*nodes, services=(), faults=()):
    return LabView("run", "process", "mine", 0.0, nodes, services, faults)


def running(name, start="1", **fields):
    return NodeView(name, "running", start, lists_peers=True, **fields)


def told(log):
    return [f"{event['what']}: {event['text']}" for event in log.events()]


def test_only_changes_are_recorded_also_by_a_successor(log):
    steady = view(running("a", peers=("b",), roles=("leader",)))
    recorder = Recorder(log)
    recorder.note(steady)
    recorder.note(steady)
    Recorder(log).note(steady)
    Recorder(log).note(view(running("a")))
    assert told(log) == [
        "up: a is running",
        "link: a sees b",
        "role: a has the role leader",
        "lost: a sees that b is gone",
        "role-end: a no longer has the role leader",
    ]


def test_a_restart_between_two_looks_is_recorded(log):
    recorder = Recorder(log)
    for start in "12":
        recorder.note(view(services=[Service("shop", "running", started=start)]))
    assert told(log) == ["up: shop is running", "exit: shop went down", "up: shop started again"]


def test_a_spell_of_bad_health_is_recorded_once(log):
    def shop(ready):
        return view(services=[Service("shop", "running", ready, "1", problem="" if ready else "no database")])

    recorder = Recorder(log)
    for ready in (True, False, False):
        recorder.note(shop(ready))
    Recorder(log).note(shop(True))
    assert told(log)[1:] == ["note: shop is not ready: no database", "note: shop is ready"]


def test_an_exit_under_a_fault_is_told_from_one_without(log):
    recorder = Recorder(log)
    recorder.note(view(running("a"), running("b")))
    down = [NodeView(name, "exited", problem="it exited with code 9") for name in "ab"]
    recorder.note(view(*down, faults=[ActiveFault("1", "kill@a", ("a",), None, ())]))
    assert told(log)[2:] == [
        "kill: a went down: it exited with code 9",
        "exit: b went down: it exited with code 9",
    ]


def test_half_a_line_is_read_once_it_is_whole(log, tmp_path):
    log.add("note", "first")
    with (tmp_path / "events.jsonl").open("ab", buffering=0) as file:
        file.write(b'{"t": 9e9, "what": "note",')
        assert told(log) == ["note: first"]
        file.write(b' "text": "second"}\n')
    assert told(log) == ["note: first", "note: second"]


def merged(outputs):
    def require(capability):
        raise Unsupported("no containers")

    topology = SimpleNamespace(names=list(outputs), all_names=list(outputs))
    driver = SimpleNamespace(topology=topology, require=require, logs=lambda name, timestamps: outputs[name])
    logs = MergedLogs(driver, [])
    return lambda: [f"{line.node} {line.text}" for line in logs.read(whole_lines=True)]


def test_lines_are_merged_by_the_engines_time_or_their_own():
    read = merged(
        {
            "a": b"2027-01-01T10:00:00.12Z one\n2027-01-01T10:00:02Z \x1b[2Jfour\n",
            "b": b'{"time": "2027-01-01T10:00:00.121Z"}\n  three\n',
        }
    )
    assert read() == ["a one", 'b {"time": "2027-01-01T10:00:00.121Z"}', "b   three", r"a \x1b[2Jfour"]


def test_each_line_is_read_once_although_it_repeats_or_the_log_is_rotated():
    outputs = {"a": b"tick\ntick\nto"}
    read = merged(outputs)
    assert read() == ["a tick", "a tick"]
    assert read() == []
    outputs["a"] = b"tick\ntick\ntock\ntick\nlast\n"
    assert read() == ["a tock", "a tick", "a last"]
    outputs["a"] = b"last\nnew\n"
    assert read() == ["a new"]
