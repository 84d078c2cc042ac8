"""An open link survives the end of its secret only with a proof of another one, made for that link."""

from __future__ import annotations

import pytest

from laila import Policy
from laila.trust.keyring import Keyring
from laila.trust.secret import new_secret
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def test_a_reflected_or_borrowed_proof_keeps_no_link() -> None:
    old, new = new_secret(), new_secret()
    held = Keyring([old, new])
    with Policy() as server, Policy() as honest, Policy() as thief:
        address = server.listen("127.0.0.1:0", held).address
        kept = honest.peers[honest.add_peer(address, Keyring([old, new]))]
        dropped = thief.peers[thief.add_peer(address, old)]
        kept.ping()
        dropped.ping()
        link, other = dropped.link, kept.link
        assert link is not None
        assert other is not None
        assert link.credentials.knows(new)
        with link.lock:
            link.session.prove_secrets(link.credentials.received + other.credentials.proofs([new]))
        dropped.ping()
        accepted = server.peers[honest.global_id].link
        assert accepted is not None
        wait_until(lambda: accepted.credentials.received, "the proofs arrive")

        held.replace([new])
        wait_until(lambda: not dropped.connected, "the link of the old secret is closed")
        kept.ping()
        assert kept.link is other
