"""A client for etcd's HTTP gateway, built on etcd3gw: member selection, login, transactions and watches.

Every method raises LockUnavailable, naming the server, if no member completes the request within `timeout` seconds.
Keys and values are strings. etcd's JSON encodes them in base64, and numbers as strings.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, unquote, urlsplit

from laila.errors import BadConfig
from laila.locks.lock_server import first_cause
from laila.servers.server_address import ServerAddress
from laila.system.host_port import format_address, split_address
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM

if TYPE_CHECKING:
    from etcd3gw.client import Etcd3Client

PORT = 2379
EXAMPLE = "etcd://user:password@host:2379"
_PARTS = re.compile(r"(?P<scheme>\w+)://(?P<authority>[^/?#]*)(?P<rest>.*)")
_DENIED_CODES = (3, 7, 16)
"""gRPC's INVALID_ARGUMENT, which etcd sends for a wrong password, PERMISSION_DENIED and UNAUTHENTICATED."""
_LOGIN_AGAIN = ("invalid auth token", "user name is empty", "revision of auth store is old")
_LEARNER = "not supported for learner"


def to_base64(text: str) -> str:
    """Encode text for etcd's JSON."""
    return base64.b64encode(text.encode()).decode()


def from_base64(value: str) -> str:
    """Decode text from etcd's JSON."""
    return base64.b64decode(value).decode()


@dataclass(frozen=True, slots=True)
class EtcdAddress:
    """An address of the form `etcd://[user:password@]host[:port][,host[:port]...]`.

    For TLS, use `etcds://` and name the files with `?ca=`, `cert=` and `key=`.
    """

    hosts: tuple[tuple[str, int], ...]
    secure: bool
    user: str
    password: str = field(repr=False)
    ca: str
    cert: str
    key: str

    @classmethod
    def of(cls, url: str) -> EtcdAddress:
        """Parse an address. Raises BadConfig, whose message contains no password."""
        # Debian 12's urlsplit refuses a list of hosts with an IPv6 address in it, so it gets the address without hosts.
        match = _PARTS.fullmatch(url)
        if match is None:
            raise BadConfig(f"this is not an etcd URL; write it as {EXAMPLE}")
        parts = urlsplit(f"{match['scheme']}://{match['rest']}")
        login, _, hosts = match["authority"].rpartition("@")
        user, _, password = login.partition(":")
        files = dict(parse_qsl(parts.query, keep_blank_values=True))
        secure = parts.scheme == "etcds"
        unknown = files.keys() - ({"ca", "cert", "key"} if secure else set())
        if unknown or parts.path.strip("/"):
            what = f"option {min(unknown)!r}" if unknown else "path"
            raise BadConfig(f"an etcd URL takes no {what}; write it as {EXAMPLE}")
        return cls(
            tuple(_host(host) for host in hosts.split(",")), secure, unquote(user), unquote(password),
            files.get("ca", ""), files.get("cert", ""), files.get("key", ""),
        )  # fmt: skip

    def server(self) -> ServerAddress:
        where = ",".join(format_address(host, port) for host, port in self.hosts)
        return ServerAddress("etcd", where, self.password)


def _host(text: str) -> tuple[str, int]:
    has_port = ":" in text.rpartition("]")[2]
    with contextlib.suppress(BadConfig):
        name, port = split_address(text if has_port else f"{text}:{PORT}")
        if not {"[", "]"} & set(name):
            return name, port
    raise BadConfig(f"{text!r} is not a valid etcd host; write it as {EXAMPLE}")


class EtcdGateway:
    """The members of one cluster. Thread-safe."""

    def __init__(self, address: EtcdAddress) -> None:
        import requests
        from etcd3gw.exceptions import Etcd3Exception

        self.server = address.server()
        self._address = address
        self._first = 0
        self.unanswered = 0
        """The number of requests that failed, and may have been sent again."""
        self._login = threading.Lock()
        self._failures = (Etcd3Exception, requests.RequestException, OSError, ValueError, KeyError, TypeError)
        self._session = requests.Session()
        self._session.trust_env = False  # ignore proxies and .netrc of the environment
        for scheme in ("http://", "https://"):
            self._session.mount(scheme, requests.adapters.HTTPAdapter(pool_maxsize=32))
        if address.ca:
            self._session.verify = address.ca
        if address.cert:
            self._session.cert = (address.cert, address.key) if address.key else address.cert

    def transact(
        self, timeout: float, compare: list[Any], success: list[Any], failure: list[Any] | None = None
    ) -> dict[str, Any]:
        """Run one transaction; its answer has `succeeded`, `header` and `responses`. It may run twice."""
        request = {"compare": compare, "success": success, "failure": failure or []}
        return self._call(timeout, lambda client: dict(client.transaction(request)))

    def grant(self, timeout: float, seconds: int) -> tuple[int, float]:
        """Create a lease; return its id, and its duration in seconds as the server set it."""

        def work(client: Etcd3Client) -> tuple[int, float]:
            answer = client.post(client.get_url("/lease/grant"), json={"TTL": seconds, "ID": 0})
            return int(answer["ID"]), float(answer["TTL"])

        return self._call(timeout, work)

    def renew(self, timeout: float, lease: int) -> bool:
        """Renew the lease for its full duration; return whether it still exists."""
        from etcd3gw.lease import Lease

        return self._call(timeout, lambda client: Lease(lease, client).refresh()) > 0

    def revoke(self, timeout: float, lease: int) -> None:
        """End a lease and delete all keys attached to it; a lease that has ended is not an error."""
        from etcd3gw.lease import Lease

        def work(client: Etcd3Client) -> None:
            try:
                Lease(lease, client).revoke()
            except self._failures as error:
                if "lease not found" not in _detail(error):
                    raise

        self._call(timeout, work)

    def wait(self, timeout: float, key: str, revision: int, seconds: float) -> None:
        """Wait up to `seconds` for the key to be deleted at or after the given revision. May return early."""
        watch: dict[str, Any] = {"key": to_base64(key), "start_revision": revision, "filters": ["NOPUT"]}
        url = self._client(self._first, timeout).get_url("/watch")
        pending = b""
        try:
            with self._session.post(
                url, json={"create_request": watch}, stream=True, timeout=(timeout, seconds)
            ) as answer:
                for chunk in answer.iter_content(chunk_size=None):
                    pending += chunk
                    if pending.count(b"\n") > 1:  # the first line only confirms the watch
                        return
        except self._failures:
            return  # timeout, or the member went away: the caller's next request shows which

    @holding
    def turn(self, mutex: threading.Lock, timeout: float) -> Iterator[None]:
        """Hold a mutex around a request. Without a timeout, threads would wait for a silent server one by one."""
        if not mutex.acquire(timeout=timeout):
            raise self.server.cannot_lock(TimeoutError("it has not answered an earlier request in time"))
        try:
            yield
        finally:
            mutex.release()

    def close(self) -> None:
        self._session.close()

    def _client(self, member: int, timeout: float) -> Etcd3Client:
        from etcd3gw.client import Etcd3Client

        host, port = self._address.hosts[member]
        protocol = "https" if self._address.secure else "http"
        return Etcd3Client(host, port, protocol, timeout=timeout, api_path="/v3/", session=self._session)

    def _call[T](self, timeout: float, work: Callable[[Etcd3Client], T]) -> T:
        """Return the result of `work` from the first member that succeeds; begin with the last one that answered."""
        until = SYSTEM.boot() + timeout
        members = len(self._address.hosts)
        first = self._first
        # The first member is tried once more at the end: its idle connection may have been closed meanwhile.
        for attempt in range(members + 1):
            member = (first + attempt) % members
            budget = (until - SYSTEM.boot()) / max(1, members - attempt)
            client = self._client(member, max(budget, 0.01))
            try:
                answer = self._with_login(client, work, max(until - SYSTEM.boot(), 0.01))
            except self._failures as error:
                self.unanswered += 1
                failure = self.server.cannot_lock(error, _reason(error), refused=_is_denied(error))
                if _refused(error) or attempt == members or SYSTEM.boot() >= until:
                    break
            else:
                self._first = member
                return answer
        raise failure

    def _with_login[T](self, client: Etcd3Client, work: Callable[[Etcd3Client], T], timeout: float) -> T:
        if not self._address.user:
            return work(client)
        known = self._session.headers.get("Authorization")
        if known is not None:
            try:
                return work(client)
            except self._failures as error:
                if not any(hint in _detail(error) for hint in _LOGIN_AGAIN):
                    raise
        with self.turn(self._login, timeout):
            if self._session.headers.get("Authorization") == known:  # else another thread has logged in
                self._session.headers["Authorization"] = self._token(client)
        return work(client)

    def _token(self, client: Etcd3Client) -> str:
        login = {"name": self._address.user, "password": self._address.password}
        # Without the header of the last login: etcd refuses even this request when that token has expired.
        answer = client.post(
            client.get_url("/auth/authenticate"), json=login, headers={"Authorization": None}
        )
        return str(answer["token"])


def _detail(error: BaseException) -> str:
    return str(getattr(error, "detail_text", None) or "")


def _refused(error: BaseException) -> bool:
    """Whether a member answered with a refusal, which another member would repeat."""
    from etcd3gw import exceptions

    if _LEARNER in _detail(error):  # since etcd 3.5, with the code FailedPrecondition
        return False
    unreachable = (exceptions.ConnectionFailedError, exceptions.ConnectionTimeoutError)
    return isinstance(error, exceptions.Etcd3Exception) and not isinstance(error, unreachable)


def _is_denied(error: BaseException) -> bool:
    """Whether a member has rejected the login, or the user lacks a permission."""
    try:
        return json.loads(_detail(error))["code"] in _DENIED_CODES
    except ValueError, KeyError, TypeError:
        return False


def _reason(error: BaseException) -> str:
    """Return the server's message, else the first cause of the error."""
    try:
        return str(json.loads(_detail(error))["message"])
    except ValueError, KeyError, TypeError:
        return first_cause(error)
