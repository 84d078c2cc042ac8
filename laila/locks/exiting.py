"""Releases the locks of a program that ends without closing its service, so that nobody waits for their leases."""

from __future__ import annotations

import weakref

from laila.locks.base import Hold, LockService
from laila.locks.callers import has_ended
from laila.system.runtime.exits import after_exit_handlers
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
    """Release a service's locks after the program's exit handlers, which may still rely on them."""
    if service.capabilities.leased:  # the others end with the process
        _services.add(service)
        after_exit_handlers(_release_all)


def has_locks_to_release() -> bool:
    """Whether the exit will release a lock, and so may still need a link after the exit handlers."""
    return any(has_ended(owner) for holds in _open_holds() for _, owner in holds.copy())


def _release_all() -> None:
    for holds in _open_holds():
        release_ended(holds)


def _open_holds() -> list[dict[tuple[str, object], Hold]]:
    return [service._holds for service in list(_services) if not service.closed]  # noqa: SLF001
