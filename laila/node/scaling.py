"""Keeps the members of a node's stores equal to the pods that its StatefulSet asks for.

The number comes from the StatefulSet's scale subresource, which Helm, kustomize and `kubectl scale` all set. A missing
pod is never a reason to remove a member: only that number is. Every node runs this loop, and they take turns by
ordinal. The turns only save work, because concurrent changes of the membership are decided by Paxos.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import logging
import re
import ssl
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from laila.errors import BadConfig, LailaError, Unreachable
from laila.node.replicas import ServedReplica
from laila.node.settings import ListenAddress
from laila.stores.replicated.members.replica_addresses import SCHEME
from laila.stores.replicated.model.configuration import MAX_MEMBERS, Configuration
from laila.stores.replicated.store import ReplicatedStore

log = logging.getLogger("laila.node.scaling")

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
INTERVAL = 2.0
"""Seconds between two reads of the scale."""
API_TIMEOUT = 2.0
SCALE_TTL = 60.0
"""Seconds for which the last scale holds pods back while it cannot be read. An uninstall removes the right to."""
TURN = 15.0
"""Seconds that a node leaves a change to each running member with a lower ordinal."""
COPYING_TURN = 120.0
"""The same for a change that has begun, because copying the data takes time."""
_MAX_ANSWER = 1 << 16


class ScaleReader:
    """Reads the desired number of pods with the pod's service account. Raises BadConfig outside Kubernetes.

    It makes one kind of request, so it does without the Kubernetes client, which would double a node's memory.
    """

    def __init__(self, name: str, environ: Mapping[str, str], account: Path = SERVICE_ACCOUNT) -> None:
        self._name, self._account = name, account
        try:
            self._server = environ["KUBERNETES_SERVICE_HOST"], int(environ["KUBERNETES_SERVICE_PORT"])
            namespace = (account / "namespace").read_text().strip()
        except (KeyError, ValueError, OSError) as error:
            raise BadConfig(
                "this setting needs a pod with a service account token; set automountServiceAccountToken, or remove "
                "the setting and use `laila replicas members set`"
            ) from error
        self._path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}/scale"

    def __call__(self) -> int:
        """Return the number, which is 0 if the StatefulSet has been deleted. Raises Unreachable."""
        try:
            status, body = self._get()
            if status == http.HTTPStatus.OK:
                return int(json.loads(body)["spec"].get("replicas", 0))  # the API omits a zero
        except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError) as error:
            raise Unreachable(
                f"the API server does not answer ({error}); check that network policies allow egress to it"
            ) from error
        if status == http.HTTPStatus.NOT_FOUND:
            return 0
        raise Unreachable(
            f"the API server answered {status}; the pod's service account needs `get` on statefulsets/scale for "
            f"{self._name}"
        )

    def _get(self) -> tuple[int, bytes]:
        # The kubelet replaces both files while the pod runs.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self._account / "ca.crt")
        token = (self._account / "token").read_text().strip()
        connection = http.client.HTTPSConnection(*self._server, timeout=API_TIMEOUT, context=context)
        try:
            connection.request("GET", self._path, headers={"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            return response.status, response.read(_MAX_ANSWER)
        finally:
            connection.close()


class PodAddresses:
    """The addresses of a StatefulSet's pods, derived from the one that this pod advertises. Raises BadConfig."""

    def __init__(self, name: str, advertise: ListenAddress | None) -> None:
        found = advertise and re.fullmatch(rf"{re.escape(name)}-([0-9]+)(\..+)", advertise.host)
        if advertise is None or not found:
            raise BadConfig(f"`advertise` must be this pod's DNS name, such as {name}-0.SERVICE:7400")
        self.ordinal = int(found[1])
        self._name, self._domain, self._port = name, found[2], advertise.port

    def first(self, count: int) -> list[ListenAddress]:
        return [ListenAddress(f"{self._name}-{number}{self._domain}", self._port) for number in range(count)]


class Scaler:
    """Follows the scale in a thread, from `start` until `close`."""

    def __init__(
        self, pods: PodAddresses, read_scale: Callable[[], int], replicas: Sequence[ServedReplica]
    ) -> None:
        self._pods = pods
        self._read_scale = read_scale
        self._replicas = replicas
        self._count = 0
        """The scale at the last read; 0 if it has been unreadable for `SCALE_TTL`."""
        self._failing_since: float | None = None
        self._problem = ""
        self._noticed: dict[str, tuple[tuple[int, int], float]] = {}
        """By replica: a membership number and a scale that differ, and the monotonic time since when they do."""
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="laila-scaling", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Begin no more changes. A running one ends when its store is closed, and another node finishes it."""
        self._stopped.set()

    def initial_members(self) -> list[ListenAddress]:
        """Return the pods on which a new store is created; empty while the scale is unknown."""
        return self._pods.first(self._count)

    def leaving(self, served: ServedReplica, view: Configuration) -> frozenset[str]:
        """Return the ids of the members beyond the scale."""
        count = self._count
        if self._failing_since is None:  # the pod is asked to stop before the loop has seen the new number
            with contextlib.suppress(LailaError):
                count = self._read_scale()
        wanted = self._wanted(served, view, count)
        return frozenset(member.id for member in view if count and member.where not in wanted)

    def not_ready_reason(self, served: ServedReplica) -> str | None:
        """Return why this pod is not a full member of an existing store, or None."""
        member = served.is_member()
        if member is not None and served.current_store is None:  # it may have been removed while it was down
            return served.unavailable_reason() or f"replica {served.name} has not joined its store yet"
        if member or (member is None and not (self._problem and served.not_ready_reason())):
            return None
        reason = self._problem or "the members add it when all new pods run and their names resolve"
        if 0 < self._count <= self._pods.ordinal:
            reason = f"the StatefulSet has {self._count} replicas"
        return f"replica {served.name} is not a member: {reason}"

    def reconcile(self) -> None:
        """Read the scale, and change the members if it is this node's turn. Raises a LailaError."""
        try:
            self._count = count = self._read_scale()
        except LailaError:
            self._failing_since = self._failing_since or time.monotonic()
            if time.monotonic() - self._failing_since > SCALE_TTL:
                self._count = 0
            raise
        self._failing_since = None
        if count > MAX_MEMBERS:
            raise BadConfig(f"a store has at most {MAX_MEMBERS} members; scale the StatefulSet down")
        for served in self._replicas if count else ():  # no pods is a pause, and the members stay
            served.will_join = self._pods.ordinal < count
            if (store := served.current_store) is not None:
                self._reconcile(served, store, count)

    def _reconcile(self, served: ServedReplica, store: ReplicatedStore, count: int) -> None:
        view = store.view
        wanted = self._wanted(served, view, count)
        matches = {member.where for member in view.next or view.members} == set(wanted)
        if (matches and not view.next) or not self._has_turn(served, view, count):
            return
        if not view.next:
            view = store.set_replicas(wanted)
        else:
            view = store.resume_change() if matches else store.cancel_change()
        log.info("changed the members", extra={"replica": served.name, "members": list(view.where.values())})

    def _has_turn(self, served: ServedReplica, view: Configuration, count: int) -> bool:
        now, difference = time.monotonic(), (view.number, count)
        noticed, since = self._noticed.get(served.name, (None, now))
        if noticed != difference:
            self._noticed[served.name], since = (difference, now), now
        running = {member.where for member in view.members} - served.absent_members()
        ahead = running.intersection(self._places(served, self._pods.ordinal))
        turn = COPYING_TURN if view.next else TURN
        return now - since >= turn * len(ahead) and bool(served.is_member())

    def _wanted(self, served: ServedReplica, view: Configuration, count: int) -> list[str]:
        """Return the locations of the first `count` pods, and of the members that are not pods of this set."""
        pods = self._places(served, MAX_MEMBERS)
        return pods[:count] + [
            member.where for member in view.next or view.members if member.where not in pods
        ]

    def _places(self, served: ServedReplica, count: int) -> list[str]:
        return [f"{SCHEME}{address}/{served.name}" for address in self._pods.first(count)]

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                self.reconcile()
                self._problem = ""
            except Exception as error:  # the thread must survive every error
                if str(error) != self._problem and not self._stopped.is_set():
                    log.warning("cannot follow the StatefulSet yet", extra={"reason": str(error)})
                self._problem = str(error)
            self._stopped.wait(INTERVAL)
