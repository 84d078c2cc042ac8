"""Names the operation of a POST to an API that has only one route: GraphQL, JSON-RPC, and those in the style of AWS."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from .base import template

_READ = re.compile(
    r"(?i)(?:^|[./_:])(?:batch|transact|admin)?(?:get|list|search|watch|describe|read|query|scan|find|fetch|count)"
    r"(?-i:(?![a-z]))[^./:]*$"
)
_CHANGES = frozenset({
    "add", "append", "create", "delete", "increment", "insert", "modify", "put", "remove", "save", "set", "update",
})  # fmt: skip
_OPERATION = re.compile(
    r"(?:^|\})\s*(query|mutation|subscription|(?=\{))\s*(\w*)(?!\w)[^{]*\{\s*(?:\w+\s*:\s*)?(\w*)"
)
_FORM = re.compile(rb"(?:^|&)Action=(\w+)(?:&|$)")


def is_read(method: str) -> bool:
    """Whether a remote procedure has a conventional name of those that change nothing.

    Example:
        >>> is_read("shop.Orders/GetOrder"), is_read("eth_getBalance"), is_read("shop.Orders/Listen")
        (True, True, False)
        >>> is_read("add_to_list"), is_read("getAndIncrement"), is_read("ListAddresses")
        (False, False, True)
    """
    words = re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", re.split(r"[./:]", method)[-1])
    return bool(_READ.search(method)) and _CHANGES.isdisjoint(map(str.lower, words))


def operation_of(headers: Mapping[bytes, bytes], body: bytes) -> tuple[str, bool]:
    """Return the name of a request's operation, and whether it only reads. The name is empty for other requests.

    Example:
        >>> operation_of({}, b'{"query": "mutation { addNote(text: 1) { id } }"}')
        ('addNote', False)
    """
    name = headers.get(b"x-amz-target", b"").rpartition(b".")[2].decode("latin-1")
    if not name and b"Version=" in body and (action := _FORM.search(body)):
        name = action[1].decode()
    if name:
        return template(name), is_read(name)
    try:
        is_plain = headers.get(b"content-type", b"").startswith(b"application/graphql")
        content = {"query": body.decode()} if is_plain and not body.startswith(b'{"') else json.loads(body)
    except (ValueError, RecursionError):
        return "", False
    operations = [_named(request) for request in (content if isinstance(content, list) else [content])[:100]]
    # A batch is named by its first write.
    name, reads = min(operations, key=lambda operation: operation[1], default=("", False))
    return template(name), reads


def _named(request: Any) -> tuple[str, bool]:
    if not isinstance(request, dict):
        return "", False
    if "jsonrpc" in request and isinstance(method := request.get("method"), str):
        return method, is_read(method)
    if not isinstance(document := request.get("query"), str):
        return "", False
    wanted = request.get("operationName")
    for kind, name, field in _OPERATION.findall(re.sub(r"#[^\n]*", "", document[:20_000])):
        if wanted in (None, "", name):
            return name or field, kind != "mutation"
    return "", False
