"""The peers that a node dials: static addresses, and the addresses that each `dns:` name currently resolves to.

One thread looks up the names in turn. Each address gets a dialer, which retries by itself. An address that is no longer
in the answer keeps its dialer while the link is up, because DNS often drops a node that is still running. An address
that leads to this node itself is not listed as a peer. When a lookup fails, the known addresses stay.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Callable, Sequence
from typing import Any

from laila.errors import AuthenticationFailed
from laila.net.dialer import Dialer, DialerState
from laila.node.settings import PeerSource
from laila.system.host_port import ListenAddress

log = logging.getLogger("laila.node.discovery")

MAX_ADDRESSES = 256
"""Maximum number of addresses to dial per name; any more are ignored, with a warning."""


Resolve = Callable[[str, int], Sequence[str]]


def resolve(name: str, port: int) -> list[str]:
    """Every IPv4 and IPv6 address of `name`, sorted. Raises OSError when it cannot be looked up."""
    answers = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    return sorted({str(place[0]) for *_, place in answers})


class Discovery:
    """Keeps one dialer per address. `dial` creates a dialer; `forget` stops one but leaves its link."""

    def __init__(
        self,
        sources: Sequence[PeerSource],
        dial: Callable[[str, int], Dialer],
        forget: Callable[[Dialer], object],
        *,
        every: float,
        resolve: Resolve = resolve,
    ) -> None:
        self._sources = tuple(sources)
        self._dial = dial
        self._forget = forget
        self._every = every
        self._resolve = resolve
        self._targets: dict[tuple[PeerSource, ListenAddress], Dialer] = {}
        """The dialer of each address, and the item of `peers` that the address comes from."""
        self._unresolved: dict[PeerSource, str] = {}
        self._found: set[PeerSource] = set()
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Dial the static peers, and start looking up the names."""
        for source in self._sources:
            if not source.dns:
                self._add(source, source.address)
        if any(source.dns for source in self._sources):
            self._thread = threading.Thread(target=self._run, name="laila-discovery", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Stop lookups and dialers. The policy closes the links that are up. Idempotent."""
        self._stop.set()
        with self._lock:
            dialers = list(self._targets.values())
            self._targets = {}
        for dialer in dialers:
            self._forget(dialer)
        if self._thread is not None:
            # The system's resolver cannot be interrupted; the thread ends after its answer.
            self._thread.join(1.0)

    def unresolved_reasons(self) -> list[str]:
        """A reason for each name that has never resolved since startup."""
        names = [source for source in self._sources if source.dns and source not in self._found]
        with self._lock:
            return [
                self._unresolved.get(source, f"{source.address.host} has not been resolved yet")
                for source in names
            ]

    def dialers(self) -> list[Dialer]:
        """The dialers of all known peers, without those that lead to this node itself."""
        with self._lock:
            return [dialer for dialer in self._targets.values() if dialer.state is not DialerState.SELF]

    def authentication_errors(self) -> list[str]:
        """The authentication errors of dialed peers, such as a different secret or a wrong clock.

        Empty if any link is up, or if no peer responds.
        """
        dialers = self.dialers()
        if any(dialer.state is DialerState.UP for dialer in dialers):
            return []
        errors = [dialer.last_error for dialer in dialers]
        return [f"no peer: {error}" for error in errors if isinstance(error, AuthenticationFailed)]

    def view(self) -> list[dict[str, Any]]:
        """Items for the status page: one per dialed address, and one per name whose last lookup has failed."""
        with self._lock:
            targets = dict(self._targets)
            unresolved = dict(self._unresolved)
        views = [
            {
                "peer": str(source),
                "address": str(address),
                "state": dialer.state.value,
                "peer_id": dialer.peer_id or None,
                "last_error": None if dialer.last_error is None else str(dialer.last_error),
            }
            for (source, address), dialer in targets.items()
            if dialer.state is not DialerState.SELF
        ]
        for source, reason in unresolved.items():
            unknown = dict.fromkeys(("address", "peer_id"))
            views.append({"peer": str(source), **unknown, "state": "unresolved", "last_error": reason})
        return views

    # the thread

    def _run(self) -> None:
        while not self._stop.is_set():
            self.resolve_all()
            self._stop.wait(self._every)

    def resolve_all(self) -> None:
        """Look up every name once and adjust the dialers."""
        for source in self._sources:
            if source.dns and not self._stop.is_set():
                self._refresh(source)

    def _refresh(self, source: PeerSource) -> None:
        try:
            hosts = self._resolve(source.address.host, source.address.port)
        except (OSError, UnicodeError) as error:
            self._lost(source, f"{source.address.host} cannot be resolved: {error}")
            return
        if self._unresolved.pop(source, None):
            log.info("name resolves", extra={"peer": str(source), "addresses": len(hosts)})
        if len(hosts) > MAX_ADDRESSES:
            log.warning(
                "too many addresses", extra={"peer": str(source), "found": len(hosts), "kept": MAX_ADDRESSES}
            )
        wanted = {ListenAddress(host, source.address.port) for host in hosts[:MAX_ADDRESSES]}
        with self._lock:
            known = {address for at, address in self._targets if at == source}
        for address in sorted(wanted - known, key=str):
            self._add(source, address)
        for address in known - wanted:
            self._vanished(source, address)
        self._found.add(source)  # last, so that a name that counts as found has its dialers

    def _lost(self, source: PeerSource, reason: str) -> None:
        with self._lock:
            is_news = self._unresolved.get(source) != reason
            self._unresolved[source] = reason
        if is_news:
            log.warning("name does not resolve", extra={"peer": str(source), "reason": reason})

    def _add(self, source: PeerSource, address: ListenAddress) -> None:
        dialer = self._dial(address.host, address.port)
        with self._lock:
            if not self._stop.is_set():
                self._targets[source, address] = dialer
                return
        self._forget(dialer)

    def _vanished(self, source: PeerSource, address: ListenAddress) -> None:
        with self._lock:
            dialer = self._targets[source, address]
            if dialer.state is DialerState.UP:
                return
            del self._targets[source, address]
        self._forget(dialer)
        log.info("address vanished", extra={"peer": str(source), "address": str(address)})
