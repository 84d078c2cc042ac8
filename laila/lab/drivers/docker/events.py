"""Follows the engine's events in the background."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from laila.lab.drivers.docker.run_engine import RunEngine


@contextmanager
def following(
    engine: RunEngine, filters: Mapping[str, object], on_event: Callable[[Mapping[str, Any]], None]
) -> Iterator[None]:
    """Call `on_event` in another thread with each event that passes the filters. Raises LabError."""
    events = engine.request("report its events", lambda: engine.client.api.events(filters=dict(filters)))

    def watch() -> None:
        with suppress(engine.errors.DockerException, OSError, ValueError):  # the stream was closed
            for line in (line for chunk in events for line in chunk.splitlines()):
                on_event(json.loads(line))

    threading.Thread(target=watch, name="laila-events", daemon=True).start()
    try:
        yield
    finally:
        with suppress(engine.errors.DockerException, OSError):
            events.close()
