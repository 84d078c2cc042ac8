"""Opens pairs of sessions in memory."""

from __future__ import annotations

from laila.net.wire.messages import Hello
from tests.support.sessions import FedSession


def hello(name: str) -> Hello:
    return Hello(node_id=f"id-{name}", name=name, instance=f"start-{name}")


def drained(session: FedSession) -> bytes:
    """All that the session has to send now."""
    out = b""
    while pieces := session.output():
        out += b"".join(pieces)
    return out


def opened() -> tuple[FedSession, FedSession]:
    """Two sessions that have greeted each other."""
    left, right = FedSession(hello("left")), FedSession(hello("right"))
    left.send_hello()
    right.send_hello()
    assert right.feed(drained(left)) == [hello("left")]
    assert left.feed(drained(right)) == [hello("right")]
    return left, right
