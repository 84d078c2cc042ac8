"""Detection of gevent and eventlet. They replace threads with greenlets, so a blocking system call stops them all."""

from __future__ import annotations

import select
import sys

from laila.errors import BadConfig


def threads_are_green() -> bool:
    """Return whether gevent or eventlet has patched the `threading` module."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    return bool(
        (gevent is not None and gevent.is_module_patched("threading"))
        or (eventlet is not None and eventlet.is_monkey_patched("thread"))
    )


def require_poll(what: str) -> None:
    """Raise BadConfig if `select.poll` is missing. `what` names the feature that needs it, such as "a link"."""
    if not hasattr(select, "poll"):
        raise BadConfig(
            f"{what} needs select.poll, which eventlet's monkey_patch() removes; use gevent or ordinary threads"
        )
