"""Access to Lease objects in a Kubernetes cluster through the official client: configuration, requests and their
errors.

Objects are plain dictionaries, through the client's API for objects of any kind, so fields that this version of the
client does not know are preserved. Every method raises LockUnavailable, with a readable reason, when the API server
does not complete the request within `timeout` seconds. A lost race is a return value, not an error.
"""

from __future__ import annotations

import contextlib
import email.utils
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from laila.errors import BadConfig, LockUnavailable
from laila.locks.lock_server import first_cause
from laila.servers.server_address import LOGIN_ADVICE, ServerAddress, client_library, one_line
from laila.system.files.paths import expanded
from laila.system.host_port import format_address
from laila.system.kubernetes_client import new_api_client
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.jitter import jitter

Object = dict[str, Any]
EXAMPLE = "kubernetes://NAMESPACE?context=NAME"
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
VERBS = "get, create, update and watch"
KIND = {"group": "coordination.k8s.io", "version": "v1", "plural": "leases"}
_REFUSED = (401, 403, 404)
_BUSY = (429, 500, 502, 503, 504)
_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


class WatchExpired(Exception):
    """The API server no longer has the changes since that version: read the object itself."""


@dataclass(frozen=True, slots=True)
class KubernetesAddress:
    """`kubernetes://[NAMESPACE][?kubeconfig=FILE][&context=NAME]`; defaults come from the cluster's configuration."""

    namespace: str = ""
    kubeconfig: str = ""
    context: str = ""

    @classmethod
    def of(cls, url: str) -> KubernetesAddress:
        """Parse an address. Raises BadConfig."""
        try:
            parts = urlsplit(url)
            options = dict(parse_qsl(parts.query, keep_blank_values=True))
        except ValueError:
            raise BadConfig(f"this is not a Kubernetes lock URL; write it as {EXAMPLE}") from None
        if unknown := options.keys() - {"kubeconfig", "context"}:
            raise BadConfig(f"a Kubernetes lock URL has no option {min(unknown)!r}; write it as {EXAMPLE}")
        if parts.path.strip("/") or (parts.netloc and not _NAMESPACE.fullmatch(parts.netloc)):
            raise BadConfig(
                f"a Kubernetes lock URL names a namespace and nothing else; write it as {EXAMPLE}"
            )
        return cls(parts.netloc, options.get("kubeconfig", ""), options.get("context", ""))

    @property
    def file(self) -> str:
        """The kubeconfig file: the given one, or else KUBECONFIG, or else `~/.kube/config` (none inside a pod)."""
        given = self.kubeconfig or os.environ.get("KUBECONFIG", "")
        if given or ("KUBERNETES_SERVICE_HOST" in os.environ and not self.context):
            return given
        return str(expanded("~/.kube/config", "set KUBECONFIG"))


class KubernetesGateway:
    """One cluster, one namespace. Thread-safe."""

    def __init__(self, address: KubernetesAddress, clock: Clock) -> None:
        self._clock = clock
        self._library = client_library("the Kubernetes lock service", "kubernetes", "kubernetes")
        import kubernetes.config  # client_library above reports a missing package
        import urllib3

        configuration = self._library.client.Configuration()
        namespace = _load_config(kubernetes.config, configuration, address)
        self.namespace = address.namespace or namespace or "default"
        configuration.retries = False  # `_call` decides what is repeated
        configuration.connection_pool_maxsize = 32
        self._client = new_api_client(configuration, address.file, address.context)
        self._api = self._library.client.CustomObjectsApi(self._client)
        token = (configuration.api_key or {}).get("authorization", "")
        self.server = ServerAddress(
            "Kubernetes API", _server_address(configuration.host), token.partition(" ")[2] or token
        )
        exceptions = self._library.client.exceptions
        self._api_error = exceptions.ApiException
        broken = (urllib3.exceptions.HTTPError, OSError)
        lost_login = kubernetes.config.ConfigException  # requests read the token file again; it may be gone
        # AttributeError: the client raises it after a TLS failure, which has no body to decode.
        malformed = (ValueError, TypeError, KeyError, AttributeError)
        self._clock_offset: float | None = None
        self._failures = (exceptions.OpenApiException, lost_login, *broken, *malformed)

    def get(self, timeout: float, name: str) -> Object | None:
        """Return the current object, None if it does not exist."""
        return self._call(timeout, self._get_with_date, (404,), name=name)

    def _get_with_date(self, **arguments: Any) -> Object:
        response = self._api.get_namespaced_custom_object(_preload_content=False, **arguments)
        found: Object = json.loads(response.data)
        try:
            self._clock_offset = (
                email.utils.parsedate_to_datetime(response.headers["Date"]).timestamp() - self._clock.boot()
            )
        except KeyError, ValueError:
            self._clock_offset = None
        return found

    def server_time(self) -> float | None:
        """Return the API server's time in seconds since the epoch, or None if the last `get` did not tell it.

        It is never ahead, and about a second behind at most: the Date header has whole seconds.
        """
        offset = self._clock_offset
        return None if offset is None else self._clock.boot() + offset

    def create(self, timeout: float, body: Mapping[str, Any]) -> Object | None:
        """Create the object and return it; None when it exists already."""
        return self._call(timeout, self._api.create_namespaced_custom_object, (409,), body=body)

    def replace(self, timeout: float, body: Mapping[str, Any]) -> Object | None:
        """Replace the object and return it; None when it has changed since `body` was read."""
        replace = self._api.replace_namespaced_custom_object
        name = body["metadata"]["name"]
        return self._call(timeout, replace, (404, 409), name=name, body=body)

    def watch(self, timeout: float, name: str, version: int, seconds: int) -> Any:
        """Start a watch of at most `seconds`; return its response, for `events` and `interrupt`."""
        return self._call(
            timeout,
            self._api.list_namespaced_custom_object,
            _request_timeout=(timeout, seconds + timeout),
            _preload_content=False,
            watch=True,
            field_selector=f"metadata.name={name}",
            resource_version=str(version),
            timeout_seconds=seconds,
        )

    def events(self, response: Any) -> Iterator[tuple[bool, dict[str, Any]]]:
        """Yield whether the object exists, and the object, for each change in the response. Raises WatchExpired."""
        pending = b""
        try:
            for chunk in response.stream(amt=None, decode_content=False):
                *lines, pending = (pending + chunk).split(b"\n")
                for line in filter(None, lines):
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        raise WatchExpired(str(event["object"].get("message", "")))
                    if event["type"] != "BOOKMARK":
                        yield event["type"] != "DELETED", event["object"]
        except self._failures as error:
            failure = self.server.cannot_lock(error, self._reason(error))
        else:
            return
        finally:
            response.close()
        raise failure

    @staticmethod
    def interrupt(response: Any) -> None:
        """Interrupt a response that another thread is reading."""
        with contextlib.suppress(ValueError, RuntimeError, OSError, AttributeError):  # it has ended already
            response.shutdown()

    def failed(self, reason: str) -> LockUnavailable:
        """Return the error to raise for an answer that cannot be used."""
        return self.server.cannot_lock(ValueError(reason), reason)

    def close(self) -> None:
        manager = self._client.rest_client.pool_manager
        for key in manager.pools.keys():  # noqa: SIM118  # not iterable; and `clear` closes no connection
            manager.pools[key].close()
        manager.clear()
        self._client.close()

    def _call(
        self,
        timeout: float,
        request: Callable[..., Object],
        race_statuses: tuple[int, ...] = (),
        **arguments: Any,
    ) -> Object | None:
        """Return the answer, or None for a status in `race_statuses`, which means a lost race."""
        until = SYSTEM.boot() + timeout
        may_retry = True
        while True:
            remaining = max(until - SYSTEM.boot(), 0.01)
            try:
                return request(
                    namespace=self.namespace, **KIND, **{"_request_timeout": remaining, **arguments}
                )
            except self._failures as error:
                status = getattr(error, "status", 0)
                if status in race_statuses and not _is_namespace(_details(error)):
                    return None
                reason = self._reason(error)
                advice = self._advice(status, reason)
                failure = self.server.cannot_lock(error, reason, advice, refused=status in _REFUSED)
                pause = _pause(error) if status in _BUSY else remaining
                if may_retry and not status:  # an idle connection may have been closed: try a new one, once
                    may_retry = False
                    pause = 0.0
            if SYSTEM.boot() + pause >= until:
                raise failure
            SYSTEM.sleep(pause)

    def _advice(self, status: int, reason: str) -> str:
        if status in _BUSY:
            return "try again later"
        if not status and "certificate" in reason.lower():
            return "check the kubeconfig's certificate-authority and tls-server-name"
        if not status and self._client.configuration.proxy:
            return "check that it and the proxy in front of it are running and accept this user"
        return LOGIN_ADVICE

    def _reason(self, error: BaseException) -> str:
        """Describe the failure: the server's message, else the first cause of the error."""
        if not isinstance(error, self._api_error) or not error.status:
            return first_cause(error)
        details = _details(error)
        message = str(details.get("message") or error.reason or f"status {error.status}")
        causes = (details.get("details") or {}).get("causes") or []
        if error.status == 401:
            return f"it did not authenticate this user ({message}): the token or certificate is wrong or has expired"
        if any(entry.get("reason") == "NamespaceTerminating" for entry in causes):
            return f"the namespace {self.namespace!r} is being deleted ({message})"
        if error.status in _BUSY:
            return f"it is busy ({message})"
        if error.status == 403 and "quota" not in message:
            return (
                f"{message}. This account needs a Role in namespace {self.namespace!r} that allows {VERBS} on "
                f"leases of coordination.k8s.io; k8s/locks has one"
            )
        if error.status == 404 and _is_namespace(details):
            return f"there is no namespace {self.namespace!r}; create it, or name another one: {EXAMPLE}"
        if error.status == 404:
            return f"it has no Leases ({message}): coordination.k8s.io/v1 requires Kubernetes 1.14"
        return message


def _load_config(config: ModuleType, configuration: Any, address: KubernetesAddress) -> str:
    """Set how to reach the cluster; return the configured namespace, "" for none. Raises BadConfig."""
    file = address.file
    try:
        if not file:
            config.load_incluster_config(client_configuration=configuration)
            return (ACCOUNT / "namespace").read_text().strip() if (ACCOUNT / "namespace").exists() else ""
        named = {"config_file": file, "context": address.context or None}
        config.load_kube_config(**named, client_configuration=configuration, persist_config=False)
        contexts, active = config.list_kube_config_contexts(config_file=file)
        used = [entry for entry in contexts if entry["name"] == address.context] or [active]
        return str(used[0]["context"].get("namespace") or "")
    except Exception as error:  # a broken file causes errors of the client, of yaml and of the system
        where = f"the kubeconfig {file}" if file else "the service account of this pod"
        more = "" if file else ": does the pod have automountServiceAccountToken: true?"
        raise BadConfig(
            f"{where} does not describe a usable cluster ({one_line(error)}){more}; set KUBECONFIG, or use {EXAMPLE}"
        ) from None


def _server_address(host: str) -> str:
    parts = urlsplit(host)
    return format_address(str(parts.hostname), parts.port or (80 if parts.scheme == "http" else 443))


def _details(error: Any) -> dict[str, Any]:
    """Return the Status object of a refusal; {} for none."""
    try:
        status = json.loads(error.body)
    except ValueError, TypeError:
        return {}
    return status if isinstance(status, dict) else {}


def _is_namespace(details: Mapping[str, Any]) -> bool:
    return (details.get("details") or {}).get("kind") == "namespaces"


def _pause(error: Any) -> float:
    """Return the seconds to wait for a busy server: its Retry-After, else 0.1 to 0.3."""
    message = str((error.headers or {}).get("Retry-After", ""))
    return float(message) if message.isdecimal() and 0 < int(message) < 60 else jitter.uniform(0.1, 0.3)
