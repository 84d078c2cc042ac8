"""Keeps the members of a node's stores equal to the pods that its StatefulSet asks for.

The number comes from the StatefulSet's scale subresource, which Helm, kustomize and `kubectl scale` all set. A missing
pod is never a reason to remove a member: only that number is. Every node reads it, and the leader acts on it.

A number in a ConfigMap or a variable would miss some of those changes, and DNS cannot tell a pod that was removed from
one that is Pending. The price of asking the API is a token that may read one number.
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
from laila.net.transport.tcp import UNRESOLVED
from laila.node.replicas import ServedReplica
from laila.replication.addresses import node_address
from laila.replication.raft.messages import MAX_MEMBERS, Membership, membership_from_wire
from laila.system.host_port import ListenAddress

log = logging.getLogger("laila.node.scaling")

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
INTERVAL = 2.0
"""Seconds between two reads of the scale."""
API_TIMEOUT = 2.0
SCALE_TTL = 60.0
"""Seconds for which the last scale holds pods back while it cannot be read. An uninstall removes the right to."""
_MAX_ANSWER = 1 << 16


class ScaleReader:
    """Reads the desired number of pods with the pod's service account. Raises BadConfig outside Kubernetes.

    It makes one kind of request, so it does without the Kubernetes client, which would double a node's memory.
    """

    def __init__(self, name: str, environ: Mapping[str, str], account: Path = SERVICE_ACCOUNT) -> None:
        self._name = name
        self._account = account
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
        if status not in (http.HTTPStatus.UNAUTHORIZED, http.HTTPStatus.FORBIDDEN):
            raise Unreachable(f"the API server answered {status}, as it does while it is busy or restarts")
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
        match = advertise and re.fullmatch(rf"{re.escape(name)}-([0-9]+)(\..+)", advertise.host)
        if advertise is None or not match:
            raise BadConfig(f"`advertise` must be this pod's DNS name, such as {name}-0.SERVICE:7400")
        self.ordinal = int(match[1])
        self._name = name
        self._domain = match[2]
        self._port = advertise.port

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
        self.problem = ""
        """Why the members do not follow the scale, or why this pod is not among them."""
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="laila-scaling", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Begin no more changes. The next leader finishes a running one."""
        self._stopped.set()

    def initial_members(self) -> list[ListenAddress]:
        """Return the pods on which a new store is created; empty while the scale is unknown."""
        return self._pods.first(self._count)

    def unplaced(self) -> list[str]:
        """Describe the other pods whose names do not resolve. A node may be waiting for them."""
        served = self._replicas[0]
        others = self._pods.first(self._count)
        del others[self._pods.ordinal : self._pods.ordinal + 1]
        pods = [
            address.host.partition(".")[0]
            for address in others
            if UNRESOLVED in served.service.problem(node_address(str(address), served.name))
        ]
        return [
            f"pod {pod} has no address, as while it is Pending; see `kubectl describe pod {pod}`"
            for pod in pods
        ]

    def leaving(self, served: ServedReplica, members: Membership) -> frozenset[str]:
        """Return the ids of the members beyond the scale."""
        count = self._count
        if self._failing_since is None:  # the pod is asked to stop before the loop has seen the new number
            with contextlib.suppress(LailaError):
                count = self._read_scale()
        wanted = self._wanted(served, members, count)
        return frozenset(member.id for member in members if count and member.address not in wanted)

    def reconcile(self) -> None:
        """Read the scale, and change the members if this node leads. Raises a LailaError."""
        try:
            count = self._read_scale()
            self._count = count
        except LailaError:
            self._failing_since = self._failing_since or time.monotonic()
            if time.monotonic() - self._failing_since > SCALE_TTL:
                self._count = 0
            raise
        self._failing_since = None
        if count > MAX_MEMBERS:
            raise BadConfig(f"a store has at most {MAX_MEMBERS} members; scale the StatefulSet down")
        for served in self._replicas if count else ():  # no pods is a pause, and the members stay
            status = served.status()
            members = membership_from_wire(status["members"])
            wanted = self._wanted(served, members, count)
            if status["leader"] == status["id"] and {member.address for member in members} != set(wanted):
                served.admin.set_members(wanted)
                log.info("changed the members", extra={"replica": served.name, "members": wanted})

    def _wanted(self, served: ServedReplica, members: Membership, count: int) -> list[str]:
        """Return the addresses of the first `count` pods, and of the members that are not pods of this set."""
        pods = [node_address(str(address), served.name) for address in self._pods.first(MAX_MEMBERS)]
        return pods[:count] + [member.address for member in members if member.address not in pods]

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                self.reconcile()
                beyond = 0 < self._count <= self._pods.ordinal
                self.problem = f"the StatefulSet has {self._count} replicas" if beyond else ""
            except Exception as error:  # the thread must survive every error
                if str(error) != self.problem and not self._stopped.is_set():
                    log.warning("cannot follow the StatefulSet yet", extra={"reason": str(error)})
                self.problem = str(error)
            self._stopped.wait(INTERVAL)
