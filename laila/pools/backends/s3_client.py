"""Creates boto3 clients, and decides which of their requests are sent again.

botocore's own retries are switched off, because they take their pauses from the program's global `random`.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from laila.pools.backends.s3_listing import MAX_PARALLEL
from laila.system.runtime.jitter import jitter

TEMPORARY_REFUSALS = ("SlowDown", "TooManyRequests", "429")
_TEMPORARY_CODES = (*TEMPORARY_REFUSALS, "RequestTimeout")
_TEMPORARY_STATUSES = (429, 500, 502, 503, 504)
_RETRY_DELAY = 0.2  # seconds; it doubles with each try


@functools.cache
def _model_loader(data_path: str | None) -> Any:
    """Return one loader for all clients. Otherwise each would parse the same megabytes of JSON again."""
    from botocore.loaders import create_loader

    return create_loader(data_path)


def new_client(options: Mapping[str, str], login: tuple[str, str] | None, timeout: float, tries: int) -> Any:
    """Return a boto3 client for the `OPTIONS` of an address. Raises BotoCoreError and ValueError."""
    import boto3
    from botocore.config import Config
    from botocore.session import get_session

    keys = dict(zip(("aws_access_key_id", "aws_secret_access_key"), login or (), strict=False))
    core = get_session()
    session = boto3.session.Session(
        **keys, region_name=options.get("region"), profile_name=options.get("profile"), botocore_session=core
    )
    core.register_component("data_loader", _model_loader(core.get_config_variable("data_path")))
    endpoint = options.get("endpoint")
    client = session.client(
        "s3",
        endpoint_url=endpoint,
        # the usual region of servers other than AWS
        region_name="us-east-1" if endpoint and session.region_name is None else None,
        config=Config(
            connect_timeout=timeout,
            read_timeout=timeout,
            retries={"total_max_attempts": 1, "mode": "standard"},
            max_pool_connections=MAX_PARALLEL * 4,
            s3={"addressing_style": "path"} if endpoint else {},
            tcp_keepalive=True,
            # entries have a checksum of their own; rclone sends that of the whole object with a part
            response_checksum_validation="when_required",
        ),
    )
    client.meta.events.register("needs-retry.s3", functools.partial(_next_try, tries))
    return client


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
    """Return the seconds until a request is sent again, or None if it is not."""
    from botocore import exceptions

    if response is None:
        is_temporary = isinstance(caught_exception, exceptions.ConnectionError | exceptions.HTTPClientError)
    else:
        http_response, parsed = response
        code = parsed.get("Error", {}).get("Code")
        is_temporary = http_response.status_code in _TEMPORARY_STATUSES or code in _TEMPORARY_CODES
    if is_temporary and attempts < tries:
        return retry_delay(attempts)
    return None
