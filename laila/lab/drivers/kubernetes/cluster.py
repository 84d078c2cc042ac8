"""The connection to a cluster: selecting it, checking the user's permissions, and running programs in its pods."""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlencode, urlsplit

from laila.errors import BadConfig, LabError, LailaError
from laila.lab.topology import KubernetesSpec, Topology
from laila.lab.topology.image_recipe import TAG
from laila.system.kubernetes_client import context_for, new_api_client
from laila.system.line_channel import STDERR, STDOUT, Program, run_to_end
from laila.system.runtime.backoff import doubling
from laila.system.runtime.concurrency import wait_until

_REQUEST_TIMEOUT = 30
"""The timeout of one request, in seconds. Clients before version 37 accept only integers."""
_BUSY = (429, 503)
"""The statuses with which the API server turns a request away before it has done anything."""
_BUSY_TRIES = 6
FIRST_BUSY_PAUSE = 0.5
_REMEDY = (
    "set KUBECONFIG to the file of a cluster, and --context (or LAILA_LAB_CONTEXT) to one of its contexts"
)
CONTEXT = "LAILA_LAB_CONTEXT"
Permission = tuple[str, str, str]
"""A verb, an API group and a resource."""
_STDIN = 0
_STATUS = 3
_CLOSE = 255
CLOSE_OPCODE = 8
"""The opcode of a websocket's close frame."""
_V5 = "v5.channel.k8s.io"
_V4 = "v4.channel.k8s.io"
_BLOCK = 32768
_CLOSE_TIMEOUT = 10.0
_CONNECT_TIMEOUT = 20.0


def library() -> Any:
    """Import and return the official client. Raises LabError with installation instructions if it is missing."""
    try:
        return importlib.import_module("kubernetes")
    except ImportError as error:
        raise LabError(
            "the kubernetes driver needs the official client: pip install 'laila-kit[lab,kubernetes]'"
        ) from error


def error_summary(error: BaseException) -> str:
    """The API server's message, in one line."""
    body = getattr(error, "body", None) or getattr(error, "resp_body", None)  # the second is a websocket's
    if body:
        try:
            return str(json.loads(body)["message"])[:300]
        except ValueError, KeyError, TypeError:
            return str(body).strip()[:300]
    text = str(getattr(error, "reason", "") or error).strip().splitlines()
    return text[-1][:300] if text else type(error).__name__


def _unless_busy[T](request: Callable[[], T]) -> T:
    """Repeat a request, of the client or for a websocket, while the API server turns it away for its load."""
    pauses = doubling(FIRST_BUSY_PAUSE, 8 * FIRST_BUSY_PAUSE)
    for _ in range(_BUSY_TRIES - 1):
        try:
            return request()
        except Exception as error:
            status = getattr(error, "status", None) or getattr(error, "status_code", None)
            # An eviction that a budget forbids has the status 429 too, and is an answer.
            if status not in _BUSY or "disruption budget" in error_summary(error):
                raise
        time.sleep(next(pauses))
    return request()


class Cluster:
    """A cluster, identified by a context in a kubeconfig. The constructor does not use the network."""

    def __init__(self, context: str = "", kubeconfig: str = "") -> None:
        kubernetes = library()
        self.context = context or os.environ.get(CONTEXT, "")
        # The client reads KUBECONFIG only at its import.
        self.kubeconfig = kubeconfig or os.environ.get("KUBECONFIG", "")
        self._threads: list[threading.Thread] = []
        self._threads_lock = threading.Lock()
        self.client: Any = kubernetes.client
        self.errors: Any = importlib.import_module("kubernetes.client.exceptions")
        self._http_error: type[Exception] = importlib.import_module("urllib3.exceptions").HTTPError
        bad_yaml: type[Exception] = importlib.import_module("yaml").YAMLError
        self.configuration = self.client.Configuration()
        config: Any = kubernetes.config
        file = self.kubeconfig or config.KUBE_CONFIG_DEFAULT_LOCATION
        try:
            config.load_kube_config(
                config_file=self.kubeconfig or None,
                context=self.context or None,
                client_configuration=self.configuration,
            )
            # A run stays on its cluster even if the user switches to another context meanwhile.
            self.context = (
                self.context or config.list_kube_config_contexts(self.kubeconfig or None)[1]["name"]
            )
        except config.ConfigException as error:
            self._load_in_cluster(config, error)
            file = ""
        except (OSError, ValueError, TypeError, KeyError, bad_yaml) as error:
            raise LabError(f"the kubeconfig cannot be read ({error_summary(error)}): {_REMEDY}") from error
        self.configuration.retries = False
        self.configuration.connection_pool_maxsize = 64  # each node's log keeps one connection
        try:
            self.api = new_api_client(self.configuration, file, self.context)
        except BadConfig as error:
            raise LabError(str(error)) from error
        self.core = self.client.CoreV1Api(self.api)
        self.apps = self.client.AppsV1Api(self.api)
        self.batch = self.client.BatchV1Api(self.api)
        self.networking = self.client.NetworkingV1Api(self.api)
        self.reviews = self.client.AuthorizationV1Api(self.api)

    def _load_in_cluster(self, config: Any, why: Exception) -> None:
        """Fall back to this pod's service account if no kubeconfig or context was given. Raises LabError."""
        if not self.context and not self.kubeconfig:
            with contextlib.suppress(config.ConfigException):
                config.load_incluster_config(client_configuration=self.configuration)
                return
        raise LabError(f"no cluster is configured ({error_summary(why)}): {_REMEDY}") from why

    def in_background(self, function: Callable[..., object], *args: object) -> None:
        """Call a function that uses this cluster in a thread. Tell it to return before calling `close`."""
        thread = threading.Thread(target=function, args=args, daemon=True)
        with self._threads_lock:
            thread.start()
            self._threads = [started for started in (*self._threads, thread) if started.is_alive()]

    def close(self) -> None:
        # A thread that is inside OpenSSL when the interpreter exits can abort the process.
        wait_until(lambda: not any(thread.is_alive() for thread in self._threads), _CLOSE_TIMEOUT)
        self.api.close()

    def paths(self) -> str:
        """The paths of the kubeconfig's files, so that another command finds the same ones."""
        files = filter(None, self.kubeconfig.split(os.pathsep))
        # Unlike Path's method, this function raises no error for a user without a home.
        return os.pathsep.join(str(Path(file).absolute()) for file in map(os.path.expanduser, files))

    def request[T](self, action: str, request: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Call the API server. Its errors become a LabError that reads "the cluster did not `action`"."""
        try:
            return _unless_busy(partial(request, *args, **{"_request_timeout": _REQUEST_TIMEOUT, **kwargs}))
        except LailaError:
            raise  # laila's own errors, some of which are OSErrors too
        except self.errors.ApiException as error:
            hint = {
                401: "; log in again",
                403: "; ask for the permissions that docs/test/kubernetes.md lists",
            }
            hint |= dict.fromkeys(_BUSY, "; its API server is busy, so try again later")
            raise LabError(
                f"the cluster did not {action}: {error_summary(error)}{hint.get(error.status, '')}"
            ) from error
        except (self._http_error, OSError) as error:
            raise LabError(f"{self.where} does not answer ({error_summary(error)}): {_REMEDY}") from error

    def find[T](self, action: str, request: Callable[..., T], *args: Any, **kwargs: Any) -> T | None:
        """Ask the API server for an object, and return None if it does not exist. Raises like `request`."""
        try:
            return self.request(action, request, *args, **kwargs)
        except LabError as error:
            if self.status(error) == 404:
                return None
            raise

    @staticmethod
    def status(error: LabError) -> int:
        """The HTTP status of the API server's error; 0 when it did not answer."""
        return int(getattr(error.__cause__, "status", 0) or 0)

    @property
    def where(self) -> str:
        return str(self.configuration.host)

    def version(self) -> str:
        """The cluster's version. The request also shows that the cluster answers."""
        response = self.request("report its version", self.client.VersionApi(self.api).get_code)
        return str(response.git_version)

    def allowed(self, verb: str, group: str, resource: str, namespace: str = "") -> bool:
        """Whether this user has a permission in a namespace, by default in all."""
        name, _, sub = resource.partition("/")
        attributes = {
            "verb": verb,
            "group": group,
            "resource": name,
            "subresource": sub,
            "namespace": namespace,
        }
        review = {"spec": {"resourceAttributes": attributes}}
        response = self.request(
            "report the user's permissions", self.reviews.create_self_subject_access_review, review
        )
        return bool(response.status.allowed)

    def denied(self, permissions: Iterable[Permission], namespace: str = "") -> str:
        """Say which of the permissions (verb, group, resource) this user lacks, and what to do; empty if none.

        Raises LabError if the cluster is busy or does not answer, which says nothing about a permission.
        """
        try:
            missing = [
                f"{verb} {resource}"
                for verb, group, resource in permissions
                if not self.allowed(verb, group, resource, namespace)
            ]
        except LabError as error:
            if self.status(error) not in (401, 403):
                raise
            return str(error)
        remedy = "ask for these permissions (docs/test/kubernetes.md)"
        where = f"in the namespace {namespace}" if namespace else f"on {self.where}"
        return f"{where} you may not {' nor '.join(missing)}: {remedy}" if missing else ""

    def namespaces(self, label: str) -> list[dict[str, Any]]:
        """Return the metadata of the namespaces that have a label. The request times out after five seconds."""
        request = self.core.list_namespace
        listed = self.request("list namespaces", request, label_selector=label, _request_timeout=5).items
        return [self.api.sanitize_for_serialization(resource.metadata) for resource in listed]

    def last_warning(self, namespace: str, *names: str) -> str:
        """Return the latest warning about one of these objects, as the end of a message; empty if there is none."""
        try:
            request = self.core.list_namespaced_event
            events = self.request("list events", request, namespace, field_selector="type=Warning").items
        except LabError:  # it would hide the error that the warning should explain
            return ""
        about = [event for event in events if (event.involved_object.name or "").startswith(names)]
        last = max(
            about, key=lambda event: event.last_timestamp or event.metadata.creation_timestamp, default=None
        )
        return "" if last is None else f"; last warning: {' '.join(str(last.message).split())[:400]}"


# -- programs in pods: input, outputs and exit code over one websocket for each program, as with `kubectl exec`
#
# Each message is one byte that names the stream, followed by data. The end of the input can be sent since Kubernetes
# 1.30 (`v5.channel.k8s.io`). With older clusters the program is killed instead.


def exit_code(status: bytes) -> int:
    """The exit code in the last message of a program. Raises LabError when the program was never started."""
    try:
        message = json.loads(status)
    except ValueError as error:
        raise LabError("the connection to the cluster ended before the program did") from error
    if message.get("status") == "Success":
        return 0
    for cause in (message.get("details") or {}).get("causes") or ():
        if cause.get("reason") == "ExitCode":
            return int(cause["message"])
    raise LabError(f"the cluster did not run the program: {message.get('message') or 'it gave no reason'}")


class PodProgram(Program):
    """A program in a container of a pod. `end` kills it."""

    def __init__(
        self,
        cluster: Cluster,
        pod: tuple[str, str, str],
        argv: Sequence[str],
        end: Callable[[], object] = lambda: None,
        *,
        stdin: bool = True,
    ) -> None:
        """`pod` is the namespace, the pod's name and the container's."""
        super().__init__(end)
        namespace, name, container = pod
        parameters = {"container": container, "stdin": str(stdin).lower(), "stdout": "true", "stderr": "true"}
        query = urlencode([*parameters.items(), *(("command", argument) for argument in argv)])
        self._socket = open_stream(cluster, namespace, f"{name}/exec?{query}", f"run {argv[0]!r} in {name}")
        self._stdin = stdin
        self._status = b""
        self._ended = threading.Event()

    def send(self, data: bytes) -> None:
        try:
            for offset in range(0, len(data), _BLOCK):
                self._socket.send_binary(bytes([_STDIN]) + data[offset : offset + _BLOCK])
        except Exception as error:  # errors of the library, of ssl and of sockets
            raise BrokenPipeError from error

    def end_input(self) -> bool:
        if not self._stdin:
            return True
        if self._socket.subprotocol != _V5:
            return False
        with contextlib.suppress(Exception):  # it has already exited
            self._socket.send_binary(bytes([_CLOSE, _STDIN]))
        return True

    def receive(self) -> tuple[int, bytes]:
        while True:
            try:
                kind, data = self._socket.recv_data()
            except Exception:  # closed by another thread or by the cluster: treated as the end
                break
            if kind == CLOSE_OPCODE:  # it has no byte that names a stream
                break
            if data and data[0] == _STATUS:
                self._status += data[1:]
            elif data and data[0] in (STDOUT, STDERR) and len(data) > 1:
                return data[0], data[1:]
        self._ended.set()
        return STDOUT, b""

    def wait(self, timeout: float) -> bool:
        """Wait for the program's exit code. The exit is noticed only while the program's output is being read."""
        return self._ended.wait(timeout)

    def code(self) -> int:
        return exit_code(self._status)

    def unblock(self) -> None:
        with contextlib.suppress(Exception):
            self._socket.sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.unblock()
        with contextlib.suppress(Exception):
            self._socket.shutdown()


def write_file(cluster: Cluster, container: tuple[str, str, str], path: str, data: bytes) -> None:
    """Write an executable file in a container that has a shell, atomically. Raises LabError."""
    script = 'mkdir -p "${1%/*}" && head -c "$2" > "$1.$$" && chmod +x "$1.$$" && mv "$1.$$" "$1"'
    program = PodProgram(cluster, container, ["sh", "-c", script, "sh", path, str(len(data))])
    with contextlib.suppress(BrokenPipeError):  # its output says why
        program.send(data)
    output = run_to_end(program, _REQUEST_TIMEOUT, f"{path} to be written")
    if output.code:
        why = (output.stderr or output.stdout).decode("utf-8", "replace").strip()
        raise LabError(f"cannot write {path} in {container[1]}: {why}")


def open_stream(cluster: Cluster, namespace: str, resource: str, action: str) -> Any:
    """Open a websocket to a subresource of a pod, given as `POD/SUBRESOURCE?QUERY`. Raises LabError."""
    url = f"{cluster.where.replace('http', 'ws', 1)}/api/v1/namespaces/{namespace}/pods/{resource}"
    websocket: Any = importlib.import_module("websocket")
    settings = cluster.configuration
    token = settings.auth_settings().get("BearerToken")  # this also renews an expired token
    headers = {
        name: value for name, value in cluster.api.default_headers.items() if name.startswith("Impersonate-")
    }
    if token is not None:
        headers[token["key"]] = token["value"]
    try:
        tls = {"context": context_for(settings)}
        if settings.tls_server_name:
            tls["server_hostname"] = settings.tls_server_name
        connect = partial(
            websocket.create_connection,
            url,
            timeout=_CONNECT_TIMEOUT,
            header=[f"{name}: {value}" for name, value in headers.items()],
            subprotocols=[_V5, _V4],
            sslopt=tls,
            sockopt=[(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)],
            enable_multithread=True,
            skip_utf8_validation=True,
            **_proxy_options(settings),
        )
        connection = _unless_busy(connect)
    except (websocket.WebSocketException, OSError) as error:
        raise LabError(f"the cluster did not {action}: {error_summary(error)}") from error
    connection.settimeout(None)
    return connection


def _proxy_options(settings: Any) -> dict[str, Any]:
    """Give a websocket the proxy of the other requests. Without these options, it would choose by its own rules."""
    from kubernetes.client.rest import should_bypass_proxies

    if not settings.proxy or should_bypass_proxies(settings.host, settings.no_proxy or ""):
        return {"http_no_proxy": ["*"]}
    proxy = urlsplit(settings.proxy)
    if proxy.scheme == "https":
        raise LabError(
            "the lab cannot run programs in pods through a proxy with https://; use http:// or socks5://"
        )
    return {
        "proxy_type": proxy.scheme,
        "http_proxy_host": proxy.hostname,
        "http_proxy_port": proxy.port or (80 if proxy.scheme == "http" else 1080),
        "http_proxy_auth": proxy.username and (unquote(proxy.username), unquote(proxy.password or "")),
        "http_no_proxy": ["invalid"],  # an empty list would bring back NO_PROXY
    }


def helper_image(spec: KubernetesSpec) -> str:
    """Return the image of the lab's own pods."""
    return spec.helper_image or os.environ.get("LAILA_LAB_HELPER_IMAGE") or f"laila-faults:{TAG}"


def spec_of(topology: Topology) -> KubernetesSpec:
    """Return the source of a topology's pods. Raises BadConfig if its nodes are not pods."""
    if not isinstance(topology.source, KubernetesSpec):
        raise BadConfig(
            f"the topology {topology.name!r} needs a [kubernetes] table with `chart`, `kustomize`, `manifests` or "
            "`attach` (docs/test/kubernetes.md)"
        )
    return topology.source
