"""A program of this machine that does what it likes: whoever talks with it comes back."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from laila.errors import LabError, PeerLost
from laila.lab.drivers.client_connection import RemoteClient
from laila.system import line_channel
from laila.system.line_channel import JsonLineClient, LineChannel, LocalProgram
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

Open = Callable[[str], LineChannel]


@pytest.fixture
def opened() -> Iterator[Open]:
    channels: list[LineChannel] = []

    def start(program: str) -> LineChannel:
        channels.append(LineChannel(LocalProgram([sys.executable, "-uc", program], os.environ)))
        return channels[-1]

    yield start
    for channel in channels:
        channel.close(0.1)


def test_lines_go_both_ways_whole(opened: Open) -> None:
    channel = opened("import sys\nfor line in sys.stdin: print(line[:-1][::-1])\nprint('end', end='')")
    lines = channel.lines()
    channel.send(b"abc")
    assert next(lines) == b"cba"
    channel.send(b"x" * 500_000)
    assert next(lines) == b"x" * 500_000
    assert channel.close() == 0


def test_a_program_that_ended_is_gone_though_its_child_has_its_output(opened: Open) -> None:
    channel = opened("import os, time\nif child := os.fork(): print(child)\nelse: time.sleep(600)")
    [child] = channel.lines()
    assert channel.close() == 0
    os.kill(int(child), signal.SIGKILL)  # raises if the test has waited for its end


def test_an_ended_program_leaves_no_child(opened: Open) -> None:
    channel = opened(
        "import subprocess\nchild = subprocess.Popen(['sleep', '60'])\nprint(child.pid); child.wait()"
    )
    child = int(next(channel.lines()))
    began = time.monotonic()
    channel.close(0.1)
    assert time.monotonic() - began < 45
    wait_until(lambda: not _lives(child), "the end of the child")


def test_a_program_that_does_not_read_is_given_up(opened: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalProgram, "write_timeout", 0.5)
    client = RemoteClient(opened("import time; time.sleep(60)"), "east")
    outcome = client.call("write", timeout=1.0, value="x" * 500_000)
    assert (outcome.error, client.gone) == ("ClientGone", True)
    assert "did not read" in outcome.message
    with pytest.raises(LabError, match="has exited"):
        client._channel.send(b"more")
    client.close(0.1)


def test_the_end_of_stderr_is_kept_even_after_close(opened: Open) -> None:
    channel = opened(
        "import sys\nfor turn in range(4):\n"
        "  sys.stderr.write('z' * (1 << 20)); print(turn); sys.stdin.readline()\n"
        "sys.stderr.write('last words')"
    )
    for turn, line in enumerate(channel.lines()):
        assert line == b"%d" % turn
        channel.send(b"go on")
    assert channel.close() == 0
    assert len(channel.stderr()) == 65536
    assert channel.stderr().endswith("zlast words")


def _lives(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:  # the second: reaped after the file was opened
        return False


@pytest.mark.real
def test_stderr_comes_before_later_output_also_when_the_poll_missed_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    program = line_channel.LocalProgram(["/bin/sh", "-c", "echo reason >&2; echo line"], {})
    try:
        assert program.wait(60)
        monkeypatch.setattr(line_channel, "ready_files", lambda numbers, event: numbers - {program._stderr})
        assert [program.receive()[1] for _ in range(2)] == [b"reason\n", b"line\n"]
    finally:
        program.end_input()
        program.close()


def test_the_complaint_of_a_program_that_ended_before_the_request_is_read() -> None:
    class Ended(LocalProgram):
        sent = threading.Event()

        def send(self, data: bytes) -> None:
            self.process.wait()
            self.sent.set()
            raise BrokenPipeError

        def receive(self) -> tuple[int, bytes]:
            self.sent.wait(60)
            time.sleep(0.01)
            return super().receive()

    channel = LineChannel(Ended(["/bin/sh", "-c", "echo no such file >&2"], {}))
    client = JsonLineClient(channel, "east")
    with pytest.raises(PeerLost, match="has exited"):
        client.exchange({}, 60)
    stderr = channel.stderr()
    client.close()
    assert stderr == "no such file\n"
