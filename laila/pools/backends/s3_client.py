"""Creates botocore clients, and decides which of their requests are sent again.

boto3 would add nothing that laila needs, and it cannot be imported once the program's main thread has returned.
botocore's own retries are switched off, because they take their pauses from the program's global `random`.

Over HTTPS, botocore would put a checksum into a trailer of each upload, which Google Cloud Storage and others refuse.
Every server knows `Content-MD5`, and a bucket with Object Lock demands one of the two.
"""

from __future__ import annotations

import base64
import functools
import hashlib
from collections.abc import Mapping
from typing import Any

from laila.pools.backends.s3_errors import EXPIRED, UNEXPLAINED, is_throttled
from laila.pools.backends.s3_listing import MAX_PARALLEL
from laila.system.runtime.jitter import jitter

TRIES = 3
THROTTLED_TRIES = 5
"""How often a request is sent that the server refuses for its rate. The pauses add up to about ten seconds."""
_TEMPORARY_STATUSES = (500, 502, 503, 504)
_RETRY_DELAY = 0.2  # seconds; it doubles with each try


@functools.cache
def _model_loader(data_path: str | None) -> Any:
    """Return one loader for all clients. Otherwise each would parse the same megabytes of JSON again."""
    from botocore.loaders import create_loader

    return create_loader(data_path)


def new_client(options: Mapping[str, str], login: tuple[str, str] | None, timeout: float, tries: int) -> Any:
    """Return a botocore client for the `OPTIONS` of an address. Raises BotoCoreError and ValueError."""
    from botocore.config import Config

    session = _new_session(options, login)
    endpoint = options.get("endpoint")
    client = session.create_client(
        "s3",
        endpoint_url=endpoint,
        # the usual region of servers other than AWS
        region_name="us-east-1" if endpoint and session.get_config_variable("region") is None else None,
        config=Config(
            connect_timeout=timeout,
            read_timeout=timeout,
            retries={"total_max_attempts": 1, "mode": "standard"},
            max_pool_connections=MAX_PARALLEL * 4,
            s3={"addressing_style": "path"} if endpoint else {},
            tcp_keepalive=True,
            # entries have a checksum of their own; rclone sends that of the whole object with a part
            response_checksum_validation="when_required",
            request_checksum_calculation="when_required",
        ),
    )
    events = client.meta.events
    events.register("needs-retry.s3", functools.partial(_next_try, tries))
    for operation in ("PutObject", "UploadPart"):
        events.register(f"provide-client-params.s3.{operation}", _add_checksum)
    if login is None:
        renewal = _Renewal(options)
        events.register("before-sign.s3", renewal.sign)
        events.register_first("needs-retry.s3", renewal.next_try)
    return client


def _new_session(options: Mapping[str, str], login: tuple[str, str] | None) -> Any:
    from botocore.session import get_session

    session = get_session()
    for name in ("profile", "region"):
        if name in options:
            session.set_config_variable(name, options[name])
    if login is not None:
        session.set_credentials(*login)
    session.register_component("data_loader", _model_loader(session.get_config_variable("data_path")))
    return session


def _add_checksum(params: dict[str, Any], **_: object) -> None:
    if not params["Bucket"].endswith("--x-s3"):  # a directory bucket of AWS refuses it
        digest = hashlib.md5(params["Body"], usedforsecurity=False).digest()
        params["ContentMD5"] = base64.b64encode(digest).decode()


class _Renewal:
    """Looks for credentials again when they have expired. botocore renews a role's, but reads a file only once."""

    def __init__(self, options: Mapping[str, str]) -> None:
        self._options = options
        self._credentials: Any = None

    def sign(self, request: Any, **_: object) -> None:
        if self._credentials is not None:
            request.context.setdefault("signing", {})["request_credentials"] = self._credentials

    def next_try(self, *, attempts: int, response: tuple[Any, Any] | None, **_: object) -> float | None:
        if attempts > 1 or response is None:
            return None
        if response[1].get("Error", {}).get("Code") not in (*EXPIRED, UNEXPLAINED):
            return None
        self._credentials = _new_session(self._options, None).get_credentials()
        return _RETRY_DELAY


def throttle_delay(attempts: int) -> float:
    """Return the seconds to wait after this many throttled attempts. R2 takes one write of a key in a second."""
    return 1.5 ** (attempts - 1) * jitter.uniform(1.05, 1.3)


def retry_delay(attempts: int) -> float:
    """Return the seconds to wait after this many failed attempts."""
    return _RETRY_DELAY * 2.0 ** (attempts - 1) * jitter.uniform(1, 2)


def _next_try(
    tries: int,
    *,
    attempts: int,
    response: tuple[Any, Any] | None,
    caught_exception: Exception | None,
    **_: object,
) -> float | None:
    """Return the seconds until a request is sent again, or None if it is not. A throttled one has had no effect."""
    from botocore import exceptions

    if response is None:
        is_temporary = isinstance(caught_exception, exceptions.ConnectionError | exceptions.HTTPClientError)
    else:
        http_response, parsed = response
        code = parsed.get("Error", {}).get("Code")
        if is_throttled(http_response.status_code, code):
            return throttle_delay(attempts) if attempts < THROTTLED_TRIES else None
        is_temporary = http_response.status_code in _TEMPORARY_STATUSES or code == "RequestTimeout"
    if is_temporary and attempts < tries:
        return retry_delay(attempts)
    return None
