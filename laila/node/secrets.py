"""A node's secrets: it reloads their files, and keeps what it stores trusted when they change.

While the node has several secrets, it certifies the signers in its replicas, pools and volumes under each. A secret
that leaves the files admits no link from then on. But signatures are checked against it until one more pass has
certified the last signers, so that the versions stored until then stay readable even if someone skips a round, or
simply overwrites the file.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import BadConfig, LailaError
from laila.net.dialer import DialerState
from laila.node.http import Route
from laila.node.status import json_response
from laila.system.runtime.clock import NEGLIGIBLE, Pace
from laila.trust.keyring import RELOAD_INTERVAL, Keyring, ReloadingKeyring, Role, role_of

if TYPE_CHECKING:
    from laila.coordination.table import Table
    from laila.net.transport.link import Link
    from laila.node.config import NodeConfig
    from laila.node.renewal import TableRenewal
    from laila.node.replicas import ServedReplica
    from laila.node.status import NodeStatus

log = logging.getLogger("laila.node.secrets")

CERTIFY_INTERVAL = 10.0
"""Minimum seconds between two passes over the signers, unless the secrets of the node or of a peer change."""


class NodeSecrets:
    """The secrets in a node's `secret_file` and `also_accept`. Raises BadConfig.

    Attributes:
        keyring: The secrets for links and for signing.
        trusted: The secrets for verifying signatures: the same, and retired ones until their signers are certified.
        seen: Every secret that the node has had, for redacting the log.
    """

    def __init__(self, config: NodeConfig) -> None:
        try:
            self._files = ReloadingKeyring([config.secret_file, *config.also_accept])
        except BadConfig as error:
            own = str(error).startswith(tuple(f"{config.secret_file.absolute()}{end}" for end in " :"))
            raise config.problem("secret_file" if own else "also_accept", str(error)) from error
        if any(role_of(secret) is not Role.NODE for secret in self._files.secrets):
            setting = "also_accept" if role_of(self._files.own) is Role.NODE else "secret_file"
            raise config.problem(setting, "it contains a credential; a node needs the cluster's secret")
        # Copies, so that no thread that serves a request waits for the files.
        self.keyring = Keyring(self._files.secrets)
        self.trusted = Keyring(self.keyring.secrets)
        self.seen = list(self.keyring.secrets)
        self._versions = self._files.versions
        self._volumes = config.volumes
        self._lock = threading.Lock()
        self._changes = 0
        """Counts the events after which the signers must be certified again."""
        self._certified = -1
        """The value of `_changes` when the last successful pass began."""
        self._peers_switched = True
        self._replica_error: str | None = None
        self._volume_errors: dict[str, str] = {}
        self._renewals: dict[str, TableRenewal] = {}
        self._stopped = threading.Event()
        self._wake = threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self, node: NodeStatus) -> None:
        """Start following the files. A pass has its own thread, since a hung volume must not delay a revocation."""
        for name, run in (("laila-secrets", self._watch), ("laila-certify", self._keep_certified)):
            self._threads.append(threading.Thread(target=run, args=(node,), name=name, daemon=True))
            self._threads[-1].start()

    def close(self) -> None:
        self._stopped.set()
        self._wake.set()
        for thread in self._threads:
            thread.join(2.0)

    def route(self, node: NodeStatus) -> Route:
        return Route(lambda: json_response(self._view(node)), slow=True)

    def _view(self, node: NodeStatus) -> dict[str, Any]:
        """The state of a rotation, for `/secret.json`. Nothing in it is derived from a secret. May wait for disks."""
        reasons = node.reasons()
        stores = [] if reasons else [store for served in node.replicas if (store := _store_view(served))]
        # The members of a store are known exactly, while `peers` may still name one that was removed.
        dialers = [] if stores or node.discovery is None else node.discovery.dialers()
        with self._lock:
            secrets = self.keyring.secrets
            self._check_peers(node)
            return {
                "name": node.name,
                "reasons": reasons,
                "files": list(map(str, self._files.files)),
                "versions": self._versions,
                "secrets": len(secrets),
                "error": self._files.error or self._replica_error,
                "certified": len(self.trusted.secrets) == 1 or self._certified == self._changes,
                "volume_errors": self._volume_errors,
                "behind": [link.where() for link in _links(node) if not _follows(link, secrets)],
                "unreachable": [dialer.address for dialer in dialers if dialer.state is not DialerState.UP],
                "stores": stores,
            }

    def _watch(self, node: NodeStatus) -> None:
        while not self._stopped.wait(RELOAD_INTERVAL):
            secrets = self._files.secrets
            with self._lock:
                if secrets != self.keyring.secrets:
                    self.seen += set(secrets).difference(self.seen)
                    self.trusted.replace([*secrets, *self.trusted.secrets])  # before anything is signed
                    self.keyring.replace(secrets)
                    log.info("secrets reloaded", extra={"accepted": len(secrets)})
                    self._request_pass()
                self._versions = self._files.versions
                self._check_peers(node)

    def _check_peers(self, node: NodeStatus) -> None:
        """Request a pass when the last peer has stopped signing under another secret."""
        own, *others = self.keyring.secrets
        switched = not others or all(link.credentials.uses(own) for link in _links(node))
        if switched and not self._peers_switched:
            self._request_pass()
        self._peers_switched = switched

    def _request_pass(self) -> None:
        self._changes += 1
        self._wake.set()

    def _keep_certified(self, node: NodeStatus) -> None:
        pace = Pace(NEGLIGIBLE)
        while not self._stopped.is_set():
            started = time.monotonic()
            try:
                self._certify(node)
                self._replica_error = None
            except Exception as error:  # the thread must survive every error
                log.warning("could not certify signers", extra={"reason": str(error)})
                self._replica_error = f"could not certify signers: {error}"
            self._wake.wait(max(CERTIFY_INTERVAL, pace.pause(time.monotonic() - started)))
            self._wake.clear()

    def _certify(self, node: NodeStatus) -> None:
        with self._lock:
            changes = self._changes
            secrets = self.trusted.secrets
        if len(secrets) == 1:
            self._renewals.clear()
            return
        for served in node.replicas:
            self._certify_replica(served, secrets)
        errors = self._certify_pools(node, secrets) | {
            str(volume): error for volume in self._volumes if (error := _certify_volume(volume, secrets))
        }
        with self._lock:
            self._certified = changes
            self._volume_errors = errors
            if changes == self._changes:
                self.trusted.replace(self.keyring.secrets)

    def _certify_replica(self, served: ServedReplica, secrets: Sequence[str]) -> None:
        from laila.replication.replica_table import ReplicaTable  # few nodes need it

        if served.client.transport.store:
            self._certify_table(f"replica {served.name}", ReplicaTable(lambda: served.client), secrets)

    def _certify_pools(self, node: NodeStatus, secrets: Sequence[str]) -> dict[str, str]:
        """Return the lasting errors, by a placeholder for `laila secret renew`. An outage fails the whole pass."""
        from laila.pools.backend import is_transient

        errors = {}
        for name, pool in node.policy.memory.pools.items() if node.policy else ():
            try:
                if name not in node.replicated_pools:
                    self._certify_table(f"pool {name}", pool.table, secrets)
            except LailaError as error:
                if is_transient(error):
                    raise
                log.warning("could not certify signers", extra={"pool": name, "reason": str(error)})
                errors[f"ADDRESS_OF_POOL_{name}"] = f"pool {name!r}: {error}"
        return errors

    def _certify_table(self, name: str, table: Table, secrets: Sequence[str]) -> None:
        from laila.node.renewal import TableRenewal  # only a rotation needs it

        renewed = self._renewals.setdefault(name, TableRenewal(table)).renew(secrets)
        log.debug("certified signers under every secret", extra={"store": name, "keys": renewed.signers})


def _links(node: NodeStatus) -> list[Link]:
    peers = () if node.policy is None else node.policy.communication.peers.values()
    return [link for peer in peers if (link := peer.link) is not None]


def _follows(link: Link, secrets: Sequence[str]) -> bool:
    return link.credentials.uses(secrets[0]) and all(map(link.credentials.knows, secrets[1:]))


def _store_view(served: ServedReplica) -> dict[str, Any] | None:
    """Return the replica's member id and the location of each member, or None if it belongs to no store."""
    status = served.status()
    members = {id: address for id, address, _ in status["members"]}
    view = {
        "store": status["store"],
        "number": status["membership_index"],
        "member": status["id"],
        "members": members,
    }
    return view if members else None


def _certify_volume(volume: Path, secrets: Sequence[str]) -> str:
    """Certify the signers of every store on a volume, and return the errors, if any."""
    from laila.node.renewal import renew_directories
    from laila.stores.shared.certificate_file import store_directories

    errors: list[Exception] = []
    renew_directories(store_directories(volume, errors.append), secrets, errors.append, skip_foreign=True)
    for failure in errors:
        log.warning("could not certify signers", extra={"volume": str(volume), "reason": str(failure)})
    return "; ".join(map(str, errors))
