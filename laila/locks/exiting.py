"""Releases the locks of a program that ends without closing its service, so that nobody waits for their leases."""

from __future__ import annotations

import weakref

from laila.locks.base import Hold, LockService
from laila.locks.callers import has_ended
from laila.system.runtime.exits import at_exit_once
from laila.system.runtime.interrupts import clean_up_briefly

_services: weakref.WeakSet[LockService] = weakref.WeakSet()


def release_ended(holds: dict[tuple[str, object], Hold]) -> None:
    """Release the locks whose threads have ended, unless the server is silent. Others may still be at work."""

    def release() -> None:
        for (_, owner), hold in holds.copy().items():
            if has_ended(owner):
                hold.release()

    if holds:
        clean_up_briefly(release)


def release_at_exit(service: LockService) -> None:
    """Release a service's locks after the exit handlers that the program registers from now on."""
    if service.capabilities.leased:  # the others end with the process
        _services.add(service)
        at_exit_once(_release_all)


def _release_all() -> None:
    for service in list(_services):
        if not service.closed:
            release_ended(service._holds)  # noqa: SLF001
