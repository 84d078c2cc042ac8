"""The events of a node's links."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Any

Subscriber = Callable[[str, dict[str, Any]], object]


class Events:
    """Delivers link events to subscribers.

    The kinds of event are link_up, link_lost, refused (a link), denied (a request), dial_failed and crashed. The
    `reason` of a lost link is a single word; "goodbye" means that the other side closed it cleanly. The events of a
    peer with a named credential have its name in `credential`.
    """

    def __init__(self) -> None:
        self._subscribers: list[Subscriber] = []
        self.observers: set[Callable[[], object]] = set()
        """Parts of laila that are called after each event. Unlike subscribers, they do not report it."""

    def subscribe(self, subscriber: Subscriber) -> None:
        """Call `subscriber(kind, fields)` for every event. It runs in the I/O thread and must be quick."""
        self._subscribers.append(subscriber)

    def crashed(self, error: BaseException) -> None:
        """Report an unexpected error in the I/O thread, which continues. Without a subscriber it goes to stderr."""
        trace = "".join(traceback.format_exception(error))
        if not self.emit("crashed", error=trace):
            sys.stderr.write(f"laila: an unexpected error in the I/O thread\n{trace}")

    def emit(self, event: str, /, **fields: Any) -> bool:
        """Call the subscribers. Return whether there are any."""
        for subscriber in self._subscribers:
            try:
                subscriber(event, fields)
            except Exception as error:  # an error in a listener must not stop the links
                sys.excepthook(type(error), error, error.__traceback__)
        for observer in self.observers.copy():
            observer()
        return bool(self._subscribers)
