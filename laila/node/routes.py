"""The pages of a node's status port."""

from __future__ import annotations

from pathlib import Path

from laila.node.http import Response, Route
from laila.node.metrics import CONTENT_TYPE, Metrics
from laila.node.status import NodeStatus, json_response

_PAGE_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
    "connect-src 'self'; img-src data:"
}


def routes(state: NodeStatus) -> dict[str, Route]:
    page = Path(__file__).with_name("page.html").read_bytes()
    metrics = Metrics(state)
    return {
        "/": Route(lambda: Response(page, "text/html; charset=utf-8", headers=_PAGE_HEADERS)),
        "/healthz": Route(lambda: Response(b"ok\n")),
        "/readyz": Route(lambda: _readyz(state), slow=True),
        "/status.json": Route(lambda: json_response(state.document()), slow=True),
        "/metrics": Route(lambda: Response(metrics.exposition(), CONTENT_TYPE), slow=True),
    }


def _readyz(state: NodeStatus) -> Response:
    reasons = state.reasons()
    return json_response({"ready": not reasons, "reasons": reasons}, 503 if reasons else 200)
