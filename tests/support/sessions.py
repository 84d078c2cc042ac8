"""A session for tests, which have the received bytes in memory."""

from __future__ import annotations

from laila.net.wire.frames import Event
from laila.net.wire.session import Session


class FedSession(Session):
    def feed(self, data: bytes) -> list[Event]:
        """Receive bytes that are already in memory."""
        events: list[Event] = []
        view = memoryview(data)
        while view.nbytes:
            capacity = self.want()
            count = min(capacity.nbytes, view.nbytes)
            capacity[:count] = view[:count]
            events += self.received(count)
            view = view[count:]
        return events
