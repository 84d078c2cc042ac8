"""The serving end of the JSON lines that laila's helper programs speak. `line_channel` has the other end.

A request is an object with an `id`. Its answer is `{"id": 1, "ok": true, "result": …}`, or `{"id": 1, "ok": false,
"error": {"code": …, "message": …}}`.

This module is part of the program that the lab sends to other machines, so it uses only the standard library of
Python 3.9.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
from collections.abc import Callable
from typing import Any

_READ_SIZE = 1 << 16


def write_stdout(data: bytes) -> None:
    """Write without a buffer. If the reader is gone, the input is about to end as well."""
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(1, data) :]


def describe_error(error: Exception) -> dict[str, Any]:
    return {"code": type(error).__name__, "message": str(error)}


class LineServer:
    """Answers every line with one line, whatever it holds and whatever its operation raises.

    Args:
        execute: Returns the result of a request, which it gets without the `id`.
        describe: Returns the `error` of an answer for an exception.
        send: Writes an answer. It is called by one thread at a time.
        submit: Gets a request and the function that answers it, and may call that in another thread.
        max_line: The maximum bytes of a request.
    """

    def __init__(
        self,
        execute: Callable[[dict[str, Any]], Any],
        describe: Callable[[Exception], dict[str, Any]] = describe_error,
        *,
        send: Callable[[bytes], object] = write_stdout,
        submit: Callable[[Callable[[Any], None], Any], object] = lambda reply, request: reply(request),
        max_line: int = 1 << 20,
    ) -> None:
        self._execute = execute
        self._describe = describe
        self._send = send
        self._submit = submit
        self._max_line = max_line
        self._pending = bytearray()
        self._sending = threading.Lock()

    def serve(self) -> None:
        """Answer the lines of stdin until it ends."""
        while data := os.read(0, _READ_SIZE):
            self.feed(data)
        if self._pending:
            self.feed(b"\n")

    def feed(self, data: bytes) -> None:
        """Take the next bytes of the input, and answer the lines that they complete."""
        for number, part in enumerate(data.split(b"\n")):
            if number:
                line, self._pending = self._pending, bytearray()
                self._submit(self._reply, self._parse(line))
            if len(self._pending) <= self._max_line:
                self._pending += part

    def answer(self, request: Any) -> dict[str, Any]:
        """Return the answer to a request that has been parsed."""
        if not isinstance(request, dict):
            message = f"a request must be a JSON object on one line of at most {self._max_line} bytes"
            return {"id": None, "ok": False, "error": {"code": "BadValue", "message": message}}
        fields = dict(request)
        number = fields.pop("id", None)
        try:
            return {"id": number, "ok": True, "result": self._execute(fields)}
        except Exception as error:  # the caller gets it, and the next request may succeed
            return {"id": number, "ok": False, "error": self._describe(error)}

    def _parse(self, line: bytearray) -> Any:
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(line) if len(line) <= self._max_line else None
        return None

    def _reply(self, request: Any) -> None:
        line = json.dumps(self.answer(request), separators=(",", ":")).encode() + b"\n"
        with self._sending:
            self._send(line)
