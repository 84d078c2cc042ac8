"""How a test reaches the laila nodes of its lab: their addresses, and a credential."""

from __future__ import annotations

from contextlib import closing
from functools import cached_property

from laila.client import Connection
from laila.connection.retries import MAX_OUTAGE
from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import ALIVE, NodeState
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.run.client_programs import START_TIMEOUT
from laila.lab.run.node import LabOfNode, Node
from laila.lab.topology import Topology
from laila.promises.commands import command, common_options
from laila.promises.nodes import CLUSTER, common_stores, shared_pools
from laila.promises.stateless.system import StatelessSystem
from laila.promises.system import LailaSystem
from laila.replication.addresses import NodesAddress


class Cluster:
    """The laila nodes of a lab, as the test's own process reaches them. Get it from the fixture `cluster`.

    An address lists the nodes that are up, and a node may get another address when it restarts. So read an address
    again for each new connection. All attributes raise LabError if no node is up.

    Example:
        def test_it_is_shared(cluster):
            with cluster.connect("shop") as shop, shop.lock("stock"):
                assert shop.update("stock", lambda count: count + 1, default=0).data == 1

    Args:
        lab: A running lab.

    Raises:
        BadConfig: The lab's nodes are not laila's.
    """

    def __init__(self, lab: LabOfNode) -> None:
        self._lab = lab
        if not isinstance(self._topology.system, LailaSystem | StatelessSystem):
            raise BadConfig(
                f"the lab does not know the nodes of {self._topology.name!r} as a laila cluster; if they are one, "
                'write system = "laila" in the topology file'
            )

    @property
    def nodes(self) -> dict[str, Node]:
        """laila's nodes by name, without the applications."""
        names = self._topology.clients_on if self._is_stateless else self._topology.system_names
        return {name: self._lab.nodes[name] for name in names}

    def connect(self, application: str = "", *, timeout: float = MAX_OUTAGE) -> Connection:
        """Return `laila.connect` for these nodes, with the write credential. The caller must close it.

        Args:
            application: The name at the end of your service's LAILA_STORE, if it has one.
            timeout: Seconds for which a call waits for the nodes.

        Raises:
            BadConfig: The nodes share no pool.
        """
        address = f"{self.address}/{application}" if application else self.address
        return Connection(address, secret=self.credential, timeout=timeout)

    @property
    def address(self) -> str:
        """`laila://HOST:PORT,…/cluster`, the address that `laila.connect` takes.

        Raises:
            BadConfig: The nodes share no pool.
        """
        pools = [CLUSTER] if self._is_stateless else list(shared_pools(self._topology))
        if not pools:
            raise BadConfig(
                f"the nodes of {self._topology.name!r} share no pool such as {CLUSTER!r}; use `peer_address`, or a "
                "topology with a server or three replicas, such as replicated"
            )
        return self._address_of(CLUSTER if CLUSTER in pools else pools[0])

    @property
    def store_address(self) -> str:
        """`laila://HOST:PORT,…/store`, for `ReplicatedStore`.

        Raises:
            BadConfig: The nodes have no replicas.
        """
        stores = [] if self._is_stateless else common_stores(self._topology)
        if not stores:
            raise BadConfig(
                f"the nodes of {self._topology.name!r} have no replicas; use `address`, or the topology replicated"
            )
        return self._address_of(stores[0])

    @property
    def peer_address(self) -> str:
        """The `HOST:PORT` of one running node, for `laila.add_peer`."""
        return self._host_port(self._running_node())

    @cached_property
    def credential(self) -> str:
        """The write credential of these nodes, as an application would have it. Pass it as `secret`."""
        name = self._running_node()
        options = {} if self._is_stateless else common_options(self._topology)
        with closing(RemoteClient(self._lab.driver.open(name, command("node", **options)), name)) as client:
            client.handshake(f"the client on {name}", START_TIMEOUT)
            return str(client.must("credential")["credential"])

    def __repr__(self) -> str:
        return f"<Cluster of {', '.join(self.nodes)}>"

    @property
    def _topology(self) -> Topology:
        return self._lab.driver.topology

    @property
    def _is_stateless(self) -> bool:
        return isinstance(self._topology.system, StatelessSystem)

    def _address_of(self, pool_or_store: str) -> str:
        names = [name for name in self.nodes if self._lab.driver.state(name) in ALIVE]
        if not names:
            raise self._all_down()
        return str(NodesAddress(tuple(map(self._host_port, names)), pool_or_store))

    def _host_port(self, name: str) -> str:
        return self._lab.nodes[name].address(self._topology.node(name).ports["peers"])

    def _running_node(self) -> str:
        for name in self.nodes:
            if self._lab.driver.state(name) is NodeState.RUNNING:
                return name
        raise self._all_down()

    def _all_down(self) -> LabError:
        return LabError(f"none of the nodes {', '.join(self.nodes)} is running; start or resume one first")
