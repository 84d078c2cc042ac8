"""Calls to a node that are begun without a thread have the same checks as the others."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.errors import ReplicaError
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.configuration import SignedMembership
from laila.stores.replicated.model.replica import PendingRequest
from laila.stores.replicated.model.versions import Suspect
from laila.stores.replicated.register.member_calls import MemberCalls
from tests.stores.replicated.served_replica import TRUST, Served, membership, served, version
from tests.stores.replicated.timing import override_timeouts
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture
def link(tmp_path: Path) -> Iterator[Served]:
    with served(tmp_path / "replica") as found:
        yield found


def result(pending: PendingRequest[Any] | None) -> Any:
    """No thread waits on the link for it."""
    assert pending is not None
    pending.future.detach()
    wait_until(lambda: pending.future.done, timeout=60)
    return pending.result()


def test_identity_and_acknowledgements_are_checked(link: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    override_timeouts(monkeypatch, identity_cache=600.0)
    members = MemberConnections(SignedMembership.read(membership(1), TRUST), lambda _: link.peer, TRUST)
    calls, view, node = MemberCalls(members, lambda id, name: None), members.view, ("one", link.peer)
    copies = [version(name) for name in "ab"]
    link.peer.identity()
    assert calls.begin_stat(view, "ab", *node) is None
    assert calls.begin_put(view, copies, *node) is None
    assert calls.stat(view, "ab", *node) == [None, None]
    assert result(calls.begin_put(view, copies, *node)) == [copy.info for copy in copies]
    assert result(calls.begin_stat(view, "ab", *node)) == [copy.info for copy in copies]

    def forgetful(caller: Any, fields: dict[str, Any], buffers: Any) -> Any:
        lost = {"found": [copies[0].info.encode(), None]}
        return lost if fields["do"] == "stat" else link.service(caller, fields, buffers)

    link.answer = forgetful
    with pytest.raises(ReplicaError):
        result(calls.begin_stat(view, "ab", *node))
    assert [isinstance(one, Suspect) for one in calls.stat(view, "ab", *node)] == [False, True]
    assert link.replica.quarantined() == ["b"]


def test_nothing_is_begun_without_a_link(link: Served) -> None:
    assert link.peer.begin_stat("a", 0) is None
    link.peer.identity()
    assert result(link.peer.begin_stat("a", 0)) == [None]
    link.client.communication.remove_peer(link.server.global_id)
    wait_until(lambda: not link.peer._peer.connected, timeout=60)  # type: ignore[union-attr]
    assert link.peer.begin_stat("a", 0) is None
