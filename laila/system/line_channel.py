"""Helper programs that run next to a node: line-based channels to them, and running one to completion.

A `Program` carries bytes. `LocalProgram` runs on this machine; each driver of the lab has its own kind for its nodes.
"""

from __future__ import annotations

import abc
import contextlib
import itertools
import json
import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from laila.errors import DeadlineExceeded, LabError, LinkError, PeerLost, ProtocolError
from laila.system.macos import IS_MACOS

MAX_LINE = 1 << 20
"""The longest line, in bytes, that a program on a node may print."""
STDOUT = 1
STDERR = 2
POLL_INTERVAL = 0.2
"""Seconds between two checks of a silent program."""
_STDERR_TAIL_BYTES = 65536


@dataclass(frozen=True, slots=True)
class Output:
    """The exit code and the outputs of a finished program."""

    code: int
    stdout: bytes
    stderr: bytes


class Program(abc.ABC):
    """A program that was started. One thread reads; the other methods may be called from any thread."""

    write_timeout: ClassVar[float] = 10.0
    """Seconds after which `send` gives up on a program that does not read."""

    def __init__(self, end: Callable[[], object] = lambda: None) -> None:
        """`end` kills the program. The default does nothing: an engine cannot end a single program of a container."""
        self._end = end
        self.sending = threading.Lock()
        self.unread: list[tuple[int, bytes]] = []
        """Output that `started` has read too early."""

    def read(self) -> tuple[int, bytes]:
        """Return STDOUT or STDERR and the next bytes from that stream; the bytes are empty once the program has exited.

        Stderr is returned before stdout that the program wrote later. Raises LabError if the connection is lost.
        """
        return self.unread.pop(0) if self.unread else self.receive()

    @abc.abstractmethod
    def send(self, data: bytes) -> None:
        """Write to the program's stdin. Raises OSError if it has exited, and TimeoutError if it is not reading."""

    @abc.abstractmethod
    def end_input(self) -> bool:
        """Close the program's stdin. Return False if that is not possible."""

    @abc.abstractmethod
    def receive(self) -> tuple[int, bytes]:
        """Read from the underlying streams. Subclasses implement this, and callers use `read`."""

    @abc.abstractmethod
    def wait(self, timeout: float) -> bool:
        """Wait for the program to exit, at most `timeout` seconds, and return whether it has."""

    @abc.abstractmethod
    def code(self) -> int:
        """Return the exit code of the finished program. Raises LabError with the reason if there is none."""

    def end(self) -> None:
        """Kill the program and everything that it started. Raises LabError."""
        self._end()

    @abc.abstractmethod
    def unblock(self) -> None:
        """Unblock the thread that reads."""

    def close(self) -> None:
        """Release the connection to the program, after `unblock` or after it has exited."""
        self.unblock()


class LocalProgram(Program):
    """A program on this machine, in its own session.

    Every wait is bounded, even if the program reads nothing, or has exited and left its outputs open in a child.
    """

    def __init__(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        directory: Path | str | None = None,
    ) -> None:
        """Start the program. Raises LabError if that fails."""
        super().__init__()
        pipe = subprocess.PIPE
        try:
            self.process = subprocess.Popen(
                list(argv),
                stdin=pipe,
                stdout=pipe,
                stderr=pipe,
                env=dict(environment),
                cwd=directory or None,
                start_new_session=True,
            )
        except OSError as error:
            raise LabError(f"cannot run {argv[0]!r} on this machine: {error.strerror}") from error
        if not (self.process.stdin and self.process.stdout and self.process.stderr):
            raise AssertionError("a program without pipes has no output")
        self._stdin = self.process.stdin
        outputs = ((STDOUT, self.process.stdout), (STDERR, self.process.stderr))
        self._outputs = {output.fileno(): (stream, output) for stream, output in outputs}
        self._open = set(self._outputs)
        self._ending = threading.Event()
        self._unblocked = threading.Event()
        self._stderr = self.process.stderr.fileno()
        self._held = b""
        os.set_blocking(self._stdin.fileno(), False)
        os.set_blocking(self._stderr, False)

    def send(self, data: bytes) -> None:
        rest = memoryview(data)
        deadline = time.monotonic() + self.write_timeout
        while rest:
            if self._ending.is_set():
                raise BrokenPipeError
            if ready_files({self._stdin.fileno()}, select.POLLOUT):
                rest = rest[os.write(self._stdin.fileno(), rest) :]
            elif time.monotonic() > deadline:
                raise TimeoutError

    def end_input(self) -> bool:
        self._ending.set()
        with self.sending, contextlib.suppress(OSError):  # it ended first
            self._stdin.close()
        return True

    def receive(self) -> tuple[int, bytes]:
        if self._held:
            data, self._held = self._held, b""
            return STDOUT, data
        while self._open and not self._unblocked.is_set():
            ended = self.process.poll() is not None  # checked first, so that its last output is read too
            ready = ready_files(self._open, select.POLLIN)
            for number in sorted(ready, key=lambda number: -self._outputs[number][0]):  # stderr first
                if data := os.read(number, 1 << 16):
                    return (STDERR, data) if number == self._stderr else self._after_stderr(data)
                self._open.discard(number)
                break
            else:
                if ended:
                    break  # a child process keeps the outputs open
        return STDOUT, b""

    def _after_stderr(self, data: bytes) -> tuple[int, bytes]:
        """Hold this output back if stderr has data.

        The program may have written to both since the poll, and a reader that stops at a bad line would never see the
        reason.
        """
        with contextlib.suppress(BlockingIOError):
            if self._stderr in self._open and (output := os.read(self._stderr, 1 << 16)):
                self._held = data
                return STDERR, output
        return STDOUT, data

    def wait(self, timeout: float) -> bool:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout)
        return self.process.returncode is not None

    def code(self) -> int:
        return self.process.wait()

    def end(self) -> None:
        """Send SIGKILL to the program and its children in the same session."""
        if self.process.poll() is None:
            self._kill_session()
        self.process.wait()

    def end_children(self) -> None:
        """After the program has exited, SIGKILL the rest of its session, unless both outputs have reached EOF."""
        if self._open:
            self._open = set()
            self._kill_session()

    def _kill_session(self) -> None:
        # macOS gives EPERM if only zombies are left. On Linux it means that the program is still running.
        gone = (ProcessLookupError, PermissionError) if IS_MACOS else (ProcessLookupError,)
        with contextlib.suppress(*gone):
            os.killpg(self.process.pid, signal.SIGKILL)

    def unblock(self) -> None:
        self._unblocked.set()

    def close(self) -> None:
        self._unblocked.set()
        for _, output in self._outputs.values():
            output.close()


def ready_files(numbers: set[int], what: int) -> list[int]:
    """The files that can be read or written, or have ended. Waits up to POLL_INTERVAL seconds."""
    poll = select.poll()
    for number in numbers:
        poll.register(number, what)
    return [number for number, _ in poll.poll(POLL_INTERVAL * 1000)]


class LineChannel:
    """A program that runs on a node and exchanges lines. It must write only answers to requests."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._reading = threading.Lock()
        self._stderr_tail = b""
        self._closed = False

    def send(self, line: bytes) -> None:
        """Send one line to the program's stdin. Raises LabError if the program has exited."""
        with self._program.sending:
            try:
                if self._closed:
                    raise BrokenPipeError
                self._program.send(line + b"\n")
            except TimeoutError:
                self._closed = True  # after a partial line, the program could not parse any further ones
                raise LabError(
                    f"the program on the node did not read for {self._program.write_timeout:g} s"
                ) from None
            except (OSError, ValueError) as error:
                raise LabError("the program on the node has exited") from error

    def lines(self) -> Iterator[bytes]:
        """Yield the program's output lines until it exits.

        Only one reader is allowed. A line longer than MAX_LINE ends the channel with LabError.
        """
        with self._reading:
            pending = b""
            while data := self._next():
                *whole, pending = (pending + data).split(b"\n")
                yield from whole
                if len(pending) > MAX_LINE:
                    raise LabError(f"the program on the node printed a line of over {MAX_LINE} bytes")
            self._closed = True

    def _next(self) -> bytes:
        """The next output on stdout; empty when the program has ended."""
        while True:
            stream, data = self._program.read()
            if stream != STDERR or not data:
                return data
            self._stderr_tail = (self._stderr_tail + data)[-_STDERR_TAIL_BYTES:]

    def stderr(self) -> str:
        """The last 64 KiB that the program wrote to stderr, up to the last line read."""
        return self._stderr_tail.decode("utf-8", "replace")

    def close(self, timeout: float = 5.0) -> int | None:
        """Close the program's stdin, wait, then kill it. Return its exit code, or None if the driver cannot tell."""
        self._closed = True
        if not (self._program.end_input() and self._program.wait(timeout)):
            with contextlib.suppress(LabError):  # its machine cannot be reached
                self._program.end()
            self._program.wait(1.0)
        held = self._reading.acquire(timeout=1.0)  # another thread may still read the last lines
        if not held:
            self._program.unblock()
            held = self._reading.acquire(timeout=1.0)
        try:
            return self._program.code()
        except LabError:
            return None
        finally:
            self._program.close()
            if held:
                self._reading.release()


class JsonLineClient:
    """Sends requests as JSON lines, and matches the answers by their `id`. Thread-safe.

    `parse` reads an answer. The first line that is not an answer ends the connection; `parse` may raise ProtocolError
    with its own message for it.
    """

    def __init__(self, channel: LineChannel, node: str, parse: Callable[[bytes], Any] = json.loads) -> None:
        self.node = node
        self._channel = channel
        self._parse = parse
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._waiting: dict[int, Future[dict[str, Any]]] = {}
        self._failure: LinkError | None = None
        self._reader = threading.Thread(target=self._read, name=f"client of {node}", daemon=True)
        self._reader.start()

    @property
    def gone(self) -> bool:
        return self._failure is not None

    def exchange(self, request: Mapping[str, Any], timeout: float) -> dict[str, Any]:
        """Send a request and return its answer. Raises TimeoutError, PeerLost, ProtocolError."""
        number = next(self._numbers)
        future = Future[dict[str, Any]]()
        unsent = None
        with self._lock:
            if self._failure is not None:
                raise self._failure.with_traceback(None)  # otherwise the traceback grows with each call
            try:
                self._channel.send(json.dumps({"id": number, **request}, separators=(",", ":")).encode())
            except LabError as error:
                unsent = PeerLost(str(error))
                self._failure = unsent
            else:
                self._waiting[number] = future
        if unsent is not None:
            self._reader.join(2.0)  # the caller shows the program's last stderr, which may still be unread
            raise unsent
        try:
            return future.result(timeout)
        except TimeoutError:
            with self._lock:
                self._waiting.pop(number, None)
            raise

    def close(self, timeout: float = 5.0) -> None:
        """Stop the program. Pending requests fail."""
        self._channel.close(timeout)
        self._reader.join(timeout)

    def _read(self) -> None:
        why: LinkError = PeerLost("the program on the node ended")
        line = b""
        try:
            for line in self._channel.lines():
                answer = self._parse(line)
                number = answer.get("id")
                if not isinstance(number, int | str | None) or isinstance(number, bool):
                    raise ValueError(f"its id is {number!r}")
                with self._lock:
                    future = self._waiting.pop(number, None)  # type: ignore[arg-type]  # an unknown id gives None
                if future is not None:
                    future.set_result(answer)
        except ProtocolError as error:
            why = error
        except (LabError, ValueError, AttributeError, RecursionError) as error:
            shown = f", in {line[:200]!r}" if isinstance(error, json.JSONDecodeError) else ""
            why = ProtocolError(
                f"the program on the node printed a line that is not an answer: {error}{shown}"
            )
        with self._lock:
            self._failure = why
            waiting, self._waiting = self._waiting, {}
        for future in waiting.values():
            future.set_exception(why)


def started(program: Program, timeout: float = 20.0) -> Program:
    """Read the status line of a program that a supervisor starts, and return the program.

    Raises LabError with the reason if it did not start.
    """
    timer = threading.Timer(timeout, program.unblock)
    timer.daemon = True
    timer.start()
    output = {STDOUT: b"", STDERR: b""}
    try:
        while b"\n" not in output[STDOUT] and (read := program.read())[1]:
            output[read[0]] += read[1]
        status, _, output[STDOUT] = output[STDOUT].partition(b"\n")
        if status == b"+":
            program.unread[:0] = [read for read in output.items() if read[1]]
            return program
        if not status and not output[STDERR]:
            program.code()  # raises LabError for a program that was never started
        why = status.removeprefix(b"! ") or (output[STDERR].splitlines() or [b"it does not say why"])[-1]
        raise LabError(why.decode("utf-8", "replace"))
    except LabError:
        with contextlib.suppress(LabError):
            program.end()
        program.close()
        raise
    finally:
        timer.cancel()


def run_to_end(program: Program, timeout: float, what: str) -> Output:
    """Collect a program's output until it exits. After `timeout` seconds, kill it and raise DeadlineExceeded."""
    deadline = time.monotonic() + timeout
    outputs: dict[int, list[bytes]] = {STDOUT: [], STDERR: []}
    lost: list[LabError] = []
    collected = threading.Event()  # after Ctrl-C interrupts `Thread.join`, the next one does not wait

    def collect() -> None:
        try:
            while (read := program.read())[1]:
                outputs[read[0]].append(read[1])
        except LabError as error:
            lost.append(error)
        finally:
            collected.set()

    threading.Thread(target=collect, name=f"output of {what}", daemon=True).start()
    try:
        program.end_input()
        collected.wait(timeout)
        if lost:
            raise LabError(f"{what}: {lost[0]}")
        if not collected.is_set() or not program.wait(max(5.0, deadline - time.monotonic())):
            with contextlib.suppress(LabError):
                program.end()
            raise DeadlineExceeded(f"waited {timeout:g} s for {what}")
        return Output(program.code(), b"".join(outputs[STDOUT]), b"".join(outputs[STDERR]))
    finally:
        program.unblock()
        collected.wait(1.0)
        program.close()
