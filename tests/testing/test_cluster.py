"""The fixture `cluster` on a built-in topology. test_applications.py has it on a compose file."""

import pytest

import laila
import laila.locks
from laila.errors import LabError
from laila.testing import Lab

pytestmark = pytest.mark.real


@pytest.fixture
def lab(tmp_path):
    """A lab for this test alone, which need not be restored."""
    with Lab.start("replicated", driver="process", out=tmp_path) as started:
        yield started


def test_the_address_and_the_credential_open_the_pool_cluster(cluster, tmp_path):
    with laila.Policy() as policy, laila.using(policy):
        peer = laila.add_peer(cluster.peer_address, cluster.credential)
        assert laila.keys(policy=peer, pool="cluster").data == []
        with laila.ReplicatedStore(cluster.store_address, secret=cluster.credential) as replicas:
            assert replicas.names() == []

        cluster.nodes["node1"].kill()
        with laila.locks.connect(cluster.address, secret=cluster.credential) as locks, locks.lock("stock"):
            pass
        with laila.SharedArtifactStore(cluster.address, tmp_path, secret=cluster.credential) as store:
            assert store.names() == []

    cluster.nodes["node2"].kill()
    cluster.nodes["node3"].kill()
    with pytest.raises(LabError, match="none of the nodes node1, node2, node3 is running"):
        _ = cluster.address
