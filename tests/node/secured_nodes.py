"""Real nodes with the pool `cluster`, and the commands and connections of its named credentials."""

import json
from contextlib import ExitStack, closing, contextmanager

import laila
from laila.trust.identity import Identity
from tests.locks.servers import DurablePostgresServer, started
from tests.node.replicated_nodes import address_of, run, start
from tests.pools.seaweedfs import SeaweedServer
from tests.support.running_nodes import Nodes


class SecuredNodes:
    def __init__(self, group, running, kind):
        self.group = group
        self.running = running
        self.kind = kind
        self.keys = 0
        self.address = address_of(running, "cluster")

    def run(self, *arguments, code=0):
        return run(self.group, *arguments, code=code)

    def credentials(self, *arguments, code=0):
        return self.run("credential", *arguments, "--store", self.address, code=code)

    def create(self, name, *options):
        """Return the file of a new credential."""
        return self.group.file(f"{name}.txt", self.credentials("create", name, *options))

    def states(self):
        return {one["name"]: one["state"] for one in json.loads(self.credentials("list", "--json"))}

    def connect(self, application, secret=None, *, address=None, timeout=60):
        """Connect with a key of its own, because a reader trusts its own key whatever has certified it."""
        self.keys += 1
        identity = self.group.folder / f"key-{self.keys}"
        Identity.load_or_create(identity)
        return laila.connect(
            f"{address or self.address}/{application}".removesuffix("/"),
            secret=secret or self.group.secret_file,
            identity_dir=identity,
            timeout=timeout,
        )

    def events(self, name):
        return [event for node in self.running for event in node.events() if event["event"] == name]


@contextmanager
def secured_nodes(folder, kind, *flags):
    """Start three replicas, or two stateless nodes on "postgres" or "s3"."""
    with ExitStack() as stack:
        if kind != "replicas":
            server = stack.enter_context(
                closing(started(SeaweedServer if kind == "s3" else DurablePostgresServer))
            )
        group = stack.enter_context(closing(Nodes(folder)))
        running = [group.node(f"n{number}") for number in range(3 if kind == "replicas" else 2)]
        addresses = ",".join(node.address for node in running)
        for node in running:
            node.flags = ("--peers", addresses, *flags)
            if kind == "replicas":
                pools = f"scratch=memory,cluster=laila://{addresses}/store"
                node.flags += ("--replicas", f"store={node.state}/replica", "--pools", pools)
            else:
                node.flags += ("--pools", f"scratch=memory,cluster={kind}:{group.file('server', server.url)}")
        yield SecuredNodes(group, start(running), kind)
