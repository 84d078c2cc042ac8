"""Users of one group on one directory: each can go on where the other one was, whatever their umasks are."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from tests.stores.shared.child import run

pytestmark = pytest.mark.real

GROUP = """
import os, sys
from laila import ReplicatedStore
from laila.agents import DistributedAgent
from laila.artifacts import TrustSet
from laila.locks import connect
from laila.maif import create_maif
from laila.pools import FilesystemPool, SqlitePool
from laila.stores.shared import SharedArtifactStore
from laila.trust.identity import Identity
base = sys.argv[1]
people = {uid: Identity.ephemeral() for uid in (1001, 1002)}
trust = TrustSet(people.values())
artifact = create_maif("doc")
artifact.add_text("text")

def work(uid):
    places = [f"{base}/replica-{number}" for number in range(3)]
    with SharedArtifactStore(f"{base}/shared", f"{base}/cache-{uid}", identity=people[uid], trust=trust) as store:
        if store.exists("doc"):
            with store.locked_artifact("doc", "w") as path, open(path, "r+b"):
                pass  # other people's writers open it in place
        store.create("doc", str(uid))
    with DistributedAgent(f"agent-{uid}", f"{base}/agents", identity=people[uid], trust=trust) as agent:
        agent.register([])
    with DistributedAgent("worker", f"{base}/agents", identity=people[0], trust=trust) as agent:
        agent.register([])  # one agent, started again as another user
    with connect(f"{base}/locks") as service, service.lock("report").hold(timeout=60):
        pass
    for pool in (FilesystemPool(f"{base}/pool"), SqlitePool(f"{base}/database/kept.sqlite")):
        with pool:
            pool["k"] = uid
    with ReplicatedStore(places, identity=people[uid], trust=trust) as store:
        store.save("doc", artifact.copy())

os.umask(int(sys.argv[2], 8))
for uid in (0, 0, 1001, 1002, 1001):  # first as root, for the modules that are imported where they are used
    if not uid:
        people[0] = people[1001]
    os.makedirs(f"{base}/cache-{uid}", exist_ok=True)
    os.chown(f"{base}/cache-{uid}", uid, 0)
    os.environ["LAILA_STATE_DIR"] = f"{base}/cache-{uid}"
    os.setegid(0)
    os.seteuid(uid)
    work(uid)
    os.seteuid(0)
    print(uid, "worked", flush=True)
"""


@pytest.mark.parametrize("umask", ["022", "077"])
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
def test_users_of_one_group_go_on_where_the_others_were(umask: str) -> None:
    with tempfile.TemporaryDirectory() as base:  # pytest's own directories are closed to others
        Path(base).chmod(0o775)
        assert run(GROUP, base, umask).count("worked") == 5
