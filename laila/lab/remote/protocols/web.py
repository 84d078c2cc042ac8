"""What HTTP/1 and HTTP/2 share: the call of a request, and the outcome of a response's status and content."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from ..calls import Outcome, Protocol, Write
from .base import MAX_BODY, OpenCall, template
from .operations import operation_of

_OUTCOMES = {
    409: Outcome.CONFLICT,
    412: Outcome.PRECONDITION_FAILED,
    423: Outcome.CONFLICT,
    425: Outcome.CONFLICT,
    429: Outcome.THROTTLED,
    503: Outcome.UNAVAILABLE,
}
_NO_DATA = (204, 304, 404)
_CONDITIONS = {b"if-match", b"if-unmodified-since"}
_READABLE_CODINGS = (b"gzip", b"x-gzip", b"deflate", b"identity", b"")
_GZIP = b"\x1f\x8b"
_WITH_ANY_HEADER = zlib.MAX_WBITS | 32
_WITHOUT_HEADER = -zlib.MAX_WBITS
_CONFLICT_CODE = re.compile(
    r"""(?ix) "\w*(?:code|status|type|reason|classification)":\s
    "? (?: 409\b | \w*(?:conflict|aborted|stale|concurren) )"""
)


def call_of(method: bytes, target: bytes, headers: Mapping[bytes, bytes], body: bytes) -> OpenCall:
    """Return the call of a request. Its query and its host are left out, because either may hold a credential."""
    verb = method.decode("latin-1")
    path = re.sub(rb"^\w+://[^/]*|[?#;].*", b"", target)
    operation, reads = operation_of(headers, body) if verb == "POST" else ("", False)
    subject = f"{template(path.decode('latin-1'))} {operation}".rstrip()
    call = OpenCall(f"{verb} {subject}", verb=verb, subject=subject, protocol=Protocol.HTTP)
    call.write = Write.NONE if reads else kind_of_write(verb, headers)
    if call.write and _CONDITIONS & headers.keys():
        call.name += " if unchanged"  # it promises more than the same request without a condition
    return call


def kind_of_write(method: str, headers: Mapping[bytes, bytes]) -> Write:
    """Return the kind of write of a request (RFC 9110, 9.2). The names of its headers are in lower case."""
    if method in ("POST", "PATCH"):
        return Write.KEYED if any(b"idempoten" in name for name in headers) else Write.SUBMISSION
    return Write.IDEMPOTENT if method in ("PUT", "DELETE") else Write.NONE


def readable_codings(accepted: bytes) -> bytes:
    """Return the value of Accept-Encoding without the codings that the standard library cannot decode.

    Example:
        >>> readable_codings(b"gzip;q=0.5, br, zstd"), readable_codings(b"br")
        (b'gzip;q=0.5', b'identity')
    """
    offers = accepted.split(b",")
    kept = [offer for offer in offers if offer.partition(b";")[0].strip().lower() in _READABLE_CODINGS]
    return accepted if kept == offers else b",".join(kept).strip() or b"identity"


def note_status(call: OpenCall, code: int) -> None:
    by_class = {4: Outcome.REJECTED, 5: Outcome.SERVER_ERROR}.get(code // 100, Outcome.OK)
    call.status = str(code)
    call.outcome = _OUTCOMES.get(code, by_class)
    call.empty = code in _NO_DATA


def note_body(call: OpenCall) -> None:
    """Decode the body of a finished response, and note an error that it reports despite the status 200."""
    if not call.body:
        return
    if call.is_compressed or call.body.startswith(_GZIP):
        call.body = _decompressed(call.body)
    if call.status != str(HTTPStatus.OK.value):
        return
    with suppress(ValueError, RecursionError):
        document = json.loads(call.body)
        is_batch = isinstance(document, list) and call.verb != "GET"  # a GET lists records
        if errors := list(filter(_is_error, document if is_batch else [document])):
            call.error_in_body = True
            call.outcome = Outcome.CONFLICT if any(map(_is_conflict, errors)) else Outcome.REJECTED
            call.status += " with a conflict" if call.outcome is Outcome.CONFLICT else " with an error"


def _decompressed(body: bytearray) -> bytearray:
    """Decompress a body. Some servers send `deflate` without its header (RFC 9110, 8.4.1.2)."""
    for window in (_WITH_ANY_HEADER, _WITHOUT_HEADER):
        with suppress(zlib.error):
            return bytearray(zlib.decompressobj(window).decompress(body, MAX_BODY))
    return body


def _is_error(reply: Any) -> bool:
    """Whether a document has the form of an error of GraphQL, JSON-RPC, JSend or their like."""
    if not isinstance(reply, dict):
        return False
    errors = reply.get("error"), reply.get("errors")
    return (
        any(error and isinstance(error, list | dict | str | bool) for error in errors)
        or any(reply.get(key) is False for key in ("ok", "success"))
        or reply.get("status") in ("error", "fail")
    )


def _is_conflict(reply: dict[str, Any]) -> bool:
    return bool(_CONFLICT_CODE.search(json.dumps(reply.get("errors") or reply)))
