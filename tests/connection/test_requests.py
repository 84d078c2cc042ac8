"""How many requests each verb sends to the leader. A round trip costs more than all the code around it."""

import pytest

from laila import constant
from laila.replication.remote import RemoteTransport

pytestmark = [pytest.mark.real, pytest.mark.parametrize("store", ["replicas"], indirect=True)]
VERBS = {
    "memorize": (lambda cluster, _: cluster.memorize(constant(1, nickname="entry")).wait(), ["Write"]),
    "remember": (lambda cluster, _: cluster.remember("entry").wait(), ["Get"]),
    "remember a list": (lambda cluster, _: cluster.remember(["entry"] * 3).wait(), ["Get"]),
    "remember a prefix": (lambda cluster, _: cluster.remember(prefix="ent").wait(), ["Labelled"]),
    "exists": (lambda cluster, _: cluster.exists("entry").wait(), ["Get"]),
    "forget": (lambda cluster, key: cluster.forget(key).wait(), ["Get", "Get", "Get", "Write"]),
    "update by id": (lambda cluster, key: cluster.update(key, abs), ["GetForUpdate", "Write"]),
    "update": (lambda cluster, _: cluster.update("entry", abs), ["GetForUpdate", "Write"]),
}


@pytest.mark.parametrize("verb", VERBS)
def test_a_verb_sends_only_the_requests_that_it_needs(store, verb, monkeypatch):
    call, expected = VERBS[verb]
    to_leader = RemoteTransport.to_leader
    sent = []

    def recorded(transport, request, deadline):
        answer = to_leader(transport, request, deadline)  # an attempt during an election does not count
        sent.append(type(request).__name__)
        return answer

    with store.connect() as connection:
        key = connection.memorize(constant(1, nickname="entry")).wait()
        monkeypatch.setattr(RemoteTransport, "to_leader", recorded)
        call(connection, key)
        assert sent == expected


def test_a_key_hides_the_entry_that_has_it_as_its_nickname_from_an_update(store):
    with store.connect() as connection:
        named = connection.memorize(constant(1, nickname="hidden")).wait()
        connection.memorize(constant(10, global_id="hidden")).wait()
        assert connection.update("hidden", lambda number: number + 1).data == 11
        assert connection.remember(named).data == 1
