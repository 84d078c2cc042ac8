"""What a client program finds out about the node on which it runs. Only the programs that are asked import this."""

from __future__ import annotations

import hmac
import os
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from laila.entries.versioned_operations import SERVICE as VERSIONS
from laila.net.callers import REPLICA_SERVICE
from laila.node import config as node_config
from laila.node.pools import PoolConfig, address_of, open_pool
from laila.peering.access_rules import PEER_LIST, RELAY, AccessRules
from laila.pools.backend import PoolIdentity, Served
from laila.pools.backends.server import ServerOptions
from laila.pools.pool_registry import ALPHA
from laila.pools.schemes import SERVER_KINDS
from laila.promises.clients.base import CLIENT_NAME
from laila.promises.clients.own_node import node_processes
from laila.promises.inventory import Inventory, PoolInventory, ReplicaInventory
from laila.servers.server_address import quoted
from laila.system.files.mounts import mount_of
from laila.system.files.shipped import PACKAGE, fingerprint_of
from laila.trust.keyring import ReloadingKeyring
from laila.version import full_version


def take_inventory(salt: str) -> Inventory:
    """Describe the node whose settings are in the environment. `salt` goes into the digests of its secrets."""
    config = node_config.load({}, os.environ)
    secrets = ReloadingKeyring([config.secret_file, *config.also_accept]).secrets
    message = f"laila lab inventory\0{salt}".encode()
    return Inventory(
        name=config.name,
        version=full_version(),
        fingerprint=fingerprint_of([PACKAGE]),
        secret_file=str(config.secret_file.absolute()),
        listens_on_loopback=config.listen.host in ("127.0.0.1", "::1", "localhost"),
        denied=_denied(config),
        advertise=str(config.advertise or ""),
        ports={"peers": config.listen.port, "status": config.status.port},
        dead_after=config.limits.dead_after,
        secret_digests=tuple(hmac.digest(secret.encode(), message, "sha256").hex() for secret in secrets),
        volumes=tuple(map(str, config.volumes)),
        pools={
            pool.name: PoolInventory(
                pool.kind, pool.replica or "", tuple(sorted(map(str, pool.initial_members))), _hosts(pool)
            )
            for pool in config.pools
        },
        replicas={
            replica.name: ReplicaInventory(str(replica.path.absolute()), _ephemeral_storage(replica.path))
            for replica in config.replicas
        },
    )


def identify_pool(name: str) -> PoolIdentity:
    """Ask the server of one of the node's pools who it is. Raises a LailaError."""
    (config,) = (pool for pool in node_config.load({}, os.environ).pools if pool.name == name)
    with open_pool(config) as pool:
        assert isinstance(pool.backend, Served)
        return pool.backend.identity()


def replica_births() -> dict[str, int]:
    """Return the time at which the files of each of the node's replicas were begun, in nanoseconds."""
    replicas = node_config.load({}, os.environ).replicas
    return {replica.name: (replica.path / ".laila/format").stat().st_mtime_ns for replica in replicas}


def footprint() -> dict[str, int]:
    """Return the most `memory` that the node's process has needed, in bytes, and the number of its threads as `pids`.

    Pages of mapped files do not count, because the kernel drops them before it kills a process (proc_pid_status(5)).
    """
    lines = (node_processes()[0] / "status").read_text(encoding="utf-8", errors="replace").splitlines()
    fields = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
    kib = int(fields["VmHWM"][0]) - int(fields["RssFile"][0])
    return {"memory": kib << 10, "pids": int(fields["Threads"][0])}


def _hosts(pool: PoolConfig) -> tuple[str, ...]:
    """Return the hosts of a pool's server. A socket or a default host counts as `localhost`."""
    if pool.kind not in SERVER_KINDS:
        return ()
    address = address_of(pool)
    if pool.kind == "postgres":
        from psycopg.conninfo import conninfo_to_dict  # an address may have several hosts, in several places

        settings = conninfo_to_dict(ServerOptions.parse(address, None, None, None).url)
        hosts = str(settings.get("hostaddr") or settings.get("host") or os.environ.get("PGHOST", ""))
        return tuple(host or "localhost" for host in hosts.split(","))
    if pool.kind == "s3":
        default = os.environ.get("AWS_ENDPOINT_URL", "https://s3.amazonaws.com")
        address = parse_qs(address.rpartition("?")[2]).get("endpoint", [default])[-1]
    return (urlsplit(quoted(address)).hostname or "localhost",)


def _denied(config: node_config.NodeConfig) -> tuple[str, ...]:
    """Return what the access rules keep from the lab's clients, or from a node that relays for them."""
    rules = AccessRules()
    rules.add(*map(str, config.access))
    peers = {CLIENT_NAME, *(rule.peer for rule in rules.rules if not rule.allow)} - {"*"}
    services = [VERSIONS, *(f"{REPLICA_SERVICE}{replica.name}" for replica in config.replicas)]
    needed = {
        **dict.fromkeys((ALPHA, RELAY, *(pool.name for pool in config.pools)), (False, True)),
        **dict.fromkeys((f"service:{name}" for name in services), (True,)),
        PEER_LIST: (False,),
    }
    return tuple(
        name
        for name, accesses in needed.items()
        if not all(rules.allowed(peer, peer, name, write) for peer in peers for write in accesses)
    )


def _ephemeral_storage(path: Path) -> str:
    mount = mount_of(path)
    if mount.fstype in ("tmpfs", "ramfs"):
        return mount.fstype
    return "the container's own file system" if mount.point == "/" else ""
