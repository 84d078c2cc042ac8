"""The pages of a node's status port."""

from __future__ import annotations

import functools
from pathlib import Path

from laila.node.contents import PoolContents
from laila.node.http import Response, Route
from laila.node.metrics import CONTENT_TYPE, Metrics
from laila.node.status import NodeStatus, json_response


def routes(state: NodeStatus) -> dict[str, Route]:
    metrics = Metrics(state)
    contents = PoolContents()

    def count() -> Response:
        return json_response(contents.of(state.policy.memory.pools) if state.policy is not None else {})

    return {
        "/": Route(_page),
        "/healthz": Route(lambda: Response(b"ok\n")),
        "/readyz": Route(lambda: _readyz(state), slow=True),
        "/status.json": Route(lambda: json_response(state.document()), slow=True),
        "/contents.json": Route(count, slow=True),
        "/metrics": Route(lambda: Response(metrics.exposition(), CONTENT_TYPE), slow=True),
    }


@functools.cache
def _page() -> Response:
    from laila.system.display.pages import assemble_page  # few nodes are ever asked for it

    page = assemble_page(Path(__file__).with_name("page") / "node.html", {})
    return Response(page.encode(), "text/html; charset=utf-8")


def _readyz(state: NodeStatus) -> Response:
    reasons = state.reasons()
    return json_response({"ready": not reasons, "reasons": reasons}, 503 if reasons else 200)
