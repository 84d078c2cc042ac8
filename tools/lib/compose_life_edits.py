"""The edits of `tools/compare-compose` whose effect may show only later in a deployment's life.

An edit does not know whether its result is sound. Each kind has mistakes, and about as many harmless changes that look
like them. None may depend on a race, or break one of laila's promises in a way that the application cannot notice,
such as the loss of one replica: the lab would rightly fail that.
"""

# ruff: noqa: S108  the paths are in containers

from __future__ import annotations

import json
from random import Random

from compose_project import (
    DATABASE_IMAGE,
    DATABASE_STATE,
    REPLICATED,
    SHARED,
    STATE,
    STATELESS,
    Kinds,
    Project,
    Table,
    health_check,
    listens,
    mount,
)

KINDS = Kinds()

_TMPFS_BACKED: Table = {"driver_opts": {"type": "tmpfs", "device": "tmpfs", "o": "mode=0777"}}
_IDLE = "sleep 3600 & wait"
_CACHE = """
import socket, time
time.sleep(3)
server = socket.create_server(("", 9000))
while True:
    server.accept()[0].close()
"""
_BALANCER = """
import itertools, socket, sys, threading

def pump(source, sink):
    try:
        while data := source.recv(65536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        sink.close()

server = socket.create_server(("", 7400))
targets = itertools.cycle(sys.argv[1:])
while True:
    client = server.accept()[0]
    for target in itertools.islice(targets, 3):
        host, port = target.split(":")
        try:
            node = socket.create_connection((host, int(port)))
        except OSError:
            continue
        for ends in ((client, node), (node, client)):
            threading.Thread(target=pump, args=ends).start()
        break
    else:
        client.close()
"""


def _data(project: Project) -> tuple[list[str], list[Table]]:
    """Return the services that keep the tickets, and mounts of their volumes below /data."""
    if project.topology == REPLICATED:
        return project.nodes, [mount(node, f"/data/{node}") for node in project.nodes]
    if project.topology == SHARED:
        return project.nodes, [mount("shared", "/data/shared")]
    return ["db"], [mount("db", "/data/db")]


def _store(address: str) -> Table:
    return {"LAILA_STORE": f"laila://{address}"}


# Services


@KINDS.on(SHARED)
def cleanups(project: Project, rng: Random) -> str:
    pattern = rng.choice(
        ["locks", "locks/*", "*", "tickets", "tmp/*", "*.tmp", "locks.old", "uploads/*.part"]
    )
    script = f"rm -rf /mnt/shared/{pattern}"
    who = rng.choice(["the application", "a janitor", "a janitor", "a janitor with a read-only mount"])
    if who == "the application":
        project.run_first("tickets", script)
    else:
        volumes = [mount("shared", "/mnt/shared", read_only="read-only" in who)]
        project.add_daemon("janitor", f"{script} 2>/dev/null; {_IDLE}", volumes=volumes)
        project.depend("tickets", "janitor")
    return f"{who} begins with `{script}`"


@KINDS.on(REPLICATED)
def node_cleanups(project: Project, rng: Random) -> str:
    path = rng.choice(
        [f"{STATE}/replica", f"{STATE}/replica/*", f"{STATE}/*", "/tmp/*", f"{STATE}/core.*", "*.old"]
    )
    for node in project.nodes:
        project.run_first(node, f"rm -rf {path}")
    return f"each node begins with `rm -rf {path}`"


@KINDS.on()
def pid_files(project: Project, rng: Random) -> str:
    place = rng.choice(["the container", "the container", "a volume", "a tmpfs"])
    removal = rng.choice(["never", "at a stop", "at a stop", "at a start", "at a start"])
    file = f"{STATE}/worker.pid" if place == "a volume" else "/tmp/worker.pid"
    first = {"never": ":", "at a stop": f"trap 'rm {file}; exit 0' TERM", "at a start": f"rm -f {file}"}[
        removal
    ]
    refusal = f"if [ -e {file} ]; then echo 'already running' >&2; exit 1; fi"
    worker = project.add_daemon("worker", f"{first}; {refusal}; echo $$ >{file}; {_IDLE}")
    if place == "a volume":
        worker["volumes"] = [project.add_volume("work", STATE)]
    elif place == "a tmpfs":
        worker["tmpfs"] = ["/tmp"]
    return f"a worker has a pid file in {place}, which it removes {removal}"


@KINDS.on()
def marker_files(project: Project, rng: Random) -> str:
    script = rng.choice(
        [
            "mkdir made",
            "mkdir -p made",
            "ln -s /etc/hosts link",
            "ln -sf /etc/hosts link",
            "(set -C; : >marker)",
            "[ -e marker ] || (set -C; : >marker)",
            "cp /etc/hosts copy; chmod 444 copy",
        ]
    )
    who = rng.choice(["the application", "a worker", "a worker with a volume"])
    if who == "the application":
        project.run_first("tickets", script)
    else:
        worker = project.add_daemon("worker", f"set -e; {script}; {_IDLE}")
        if "volume" in who:
            worker["volumes"] = [project.add_volume("work", STATE)]
    return f"{who} begins with `{script}`"


@KINDS.on()
def crashes(project: Project, rng: Random) -> str:
    count = "echo >>starts; starts=$(wc -l <starts)"
    script = rng.choice(
        [
            "echo 'no such setting' >&2; exit 2",
            "sleep 2; echo 'no such queue' >&2; exit 1",
            "sleep 2; kill -9 $$",
            f"{count}; [ $starts -lt 2 ] || exit 1; {_IDLE}",
            f"{count}; [ $starts -lt 2 ] || echo 'recovering' >&2; {_IDLE}",
            f"echo 'Traceback (most recent call last): ERROR' >&2; {_IDLE}",
            "while :; do (sleep 2; exit 1); done",
            f"trap 'exit 1' TERM; {_IDLE}",
        ]
    )
    policy = rng.choice(["always", "unless-stopped", "on-failure", "no"])
    worker = project.add_service("worker", script, restart=policy)
    if has_volume := rng.random() < 0.5:
        worker["volumes"] = [project.add_volume("work", STATE)]
    return f"a worker with restart: {policy} and {'a' if has_volume else 'no'} volume runs `{script}`"


@KINDS.on()
def start_orders(project: Project, rng: Random) -> str:
    project.add_daemon("cache", "", entrypoint=["python3", "-ISc", _CACHE], healthcheck=listens(9000))
    dial = """python3 -ISc 'import _socket; _socket.socket().connect(("cache", 9000))'"""
    manner, policy = rng.choice(
        [
            ("exits", "always"),
            ("exits", "on-failure:1"),
            ("exits with 0", "on-failure"),
            ("exits with 0", "unless-stopped"),
            ("hangs", "unless-stopped"),
            ("tries again", "on-failure:1"),
        ]
    )
    script = {
        "exits": f"{dial} || exit 1",
        "exits with 0": f"{dial} || exit 0",
        "hangs": f"{dial} || sleep 3600",
        "tries again": f"until {dial} 2>/dev/null; do sleep 1; done",
    }[manner]
    check = health_check("test", "-e", "/tmp/ready")
    script += f"; touch /tmp/ready; {_IDLE}"
    project.add_service("worker", script, restart=policy, healthcheck=check, tmpfs=["/tmp"])
    project.depend("worker", "cache")
    return f"a worker with restart: {policy} {manner} if the cache that it depends on is not there"


@KINDS.on()
def reboot_policies(project: Project, rng: Random) -> str:
    project.add_daemon("cache", _IDLE)
    if is_required := rng.random() < 0.6:
        project.depend("tickets", "cache", "service_started")
    groups = [project.nodes, [rng.choice(project.nodes)], ["cache"], ["tickets"], list(project.services)]
    if project.topology == STATELESS:
        groups += [["db"], ["db"]]
    names = rng.choice(groups)
    policy = rng.choice(["no", "no", "no", "", "", "always", "on-failure"])
    for name in names:
        del project.services[name]["restart"]
        if policy:
            project.services[name]["restart"] = policy
    needs = "depends" if is_required else "does not depend"
    return f"the application {needs} on a cache, and {', '.join(names)} have the policy {policy or 'of the default'}"


# Volumes


@KINDS.on(REPLICATED)
def node_volumes(project: Project, rng: Random) -> str:
    mistakes = [
        "anonymous",
        "a tmpfs",
        "backed by a tmpfs",
        "read-only",
        "at /var/lib/laila/files",
        "not copied",
    ]
    change = rng.choice(
        [*mistakes, *2 * ["labelled", "at /mnt/shared, with the settings", "subpaths of one"]]
    )
    for node in project.nodes:
        service = project.services[node]
        (state,) = service["volumes"]
        if change == "anonymous":
            del state["source"]
        elif change == "a tmpfs":
            service["volumes"] = [{"type": "tmpfs", "target": STATE, "tmpfs": {"mode": 0o777}}]
        elif change == "backed by a tmpfs":
            project.table["volumes"][node] = _TMPFS_BACKED
        elif change == "read-only":
            state["read_only"] = True
        elif change == "not copied":
            state["volume"] = {"nocopy": True}
        elif change == "labelled":
            project.table["volumes"][node] = {"driver": "local", "labels": {"backup": "tmpfs"}}
        elif change == "subpaths of one":
            service["volumes"] = [project.add_volume("states", STATE) | {"volume": {"subpath": node}}]
        elif "settings" in change:
            state["target"] = "/mnt/shared"
            service["environment"] = json.loads(
                json.dumps(service["environment"]).replace(STATE, "/mnt/shared")
            )
        else:
            state["target"] = f"{STATE}/files"
            service["read_only"] = False
    if change == "subpaths of one":
        script = "cd /states && install -d -o 10001 -g 0 -m 770 " + " ".join(project.nodes)
        project.add_one_shot("prepare", script, project.nodes, volumes=[mount("states", "/states")])
    return f"the nodes' volumes are {change}"


@KINDS.on(SHARED)
def shared_mounts(project: Project, rng: Random) -> str:
    mistakes = [
        "anonymous",
        "a tmpfs",
        "read-only",
        "at /mnt/share",
        "another for one copy",
        "backed by a tmpfs",
    ]
    look_alikes = ["at /data, with the settings", "a subpath", "at /data for one copy, with the settings"]
    change = rng.choice([*mistakes, *look_alikes, *look_alikes])
    application = project.split_application() if "one copy" in change else project.application
    shared = application["volumes"][-1]
    if change == "anonymous":
        del shared["source"]
    elif change == "a tmpfs":
        application["volumes"][-1] = {"type": "tmpfs", "target": "/mnt/shared", "tmpfs": {"mode": 0o777}}
    elif change == "read-only":
        shared["read_only"] = True
    elif change == "at /mnt/share":
        shared["target"] = "/mnt/share"
    elif change == "another for one copy":
        application["volumes"][-1] = project.add_volume("shared-b", "/mnt/shared")
    elif change == "backed by a tmpfs":
        project.table["volumes"]["shared"] = _TMPFS_BACKED
    elif change == "a subpath":
        shared["volume"] = {"subpath": "shop"}
        project.lock_directory = "/mnt/shared/shop/locks"
        script = "install -d -o 10001 -g 0 -m 770 /mnt/shared/shop"
        project.add_one_shot("prepare", script, ["tickets"], volumes=[mount("shared", "/mnt/shared")])
    else:
        shared["target"] = "/data"
        application["environment"] |= {"LAILA_STORE": "/data/tickets", "LAILA_LOCKS": "/data/locks"}
    return f"the application's shared volume is {change}"


@KINDS.on(STATELESS)
def database_volumes(project: Project, rng: Random) -> str:
    database = project.services["db"]
    (state,) = database["volumes"]
    mistakes = [
        "no volume",
        "a volume at /var/lib/postgresql",
        "PGDATA beside its volume",
        "PGDATA in a tmpfs",
    ]
    look_alikes = ["PGDATA below its volume", "a volume at /var/lib/postgresql, with PGDATA in it"]
    change = rng.choice(
        [*mistakes, *look_alikes, "its sockets in a tmpfs", "an anonymous volume for its logs"]
    )
    if change == "no volume":
        del database["volumes"]
    if "at /var/lib/postgresql" in change:
        state["target"] = "/var/lib/postgresql"
    if change == "PGDATA below its volume":
        database["environment"]["PGDATA"] = f"{DATABASE_STATE}/pgdata"
    elif change == "PGDATA in a tmpfs":
        database["environment"]["PGDATA"] = "/fast/pgdata"
        database["tmpfs"] = ["/fast:mode=1777"]
    elif "PGDATA" in change:
        database["environment"]["PGDATA"] = "/var/lib/postgresql/17"
    elif "sockets" in change:
        database["tmpfs"] = ["/run/postgresql:mode=1777"]
    elif "logs" in change:
        database["volumes"].append({"type": "volume", "target": "/var/log/postgresql"})
    return f"the database has {change}"


@KINDS.on()
def scratch_volumes(project: Project, rng: Random) -> str:
    mounts = {
        "an anonymous volume": {"type": "volume", "target": STATE},
        "a tmpfs": {"type": "tmpfs", "target": STATE, "tmpfs": {"mode": 0o777}},
        "a volume that is backed by a tmpfs": mount("cache", STATE),
        "a read-only volume": mount("cache", STATE, read_only=True),
        "a volume of root's": mount("cache", STATE, volume={"nocopy": True}),
        "a missing subpath": mount("cache", STATE, volume={"subpath": "cache"}),
    }
    place = rng.choice(list(mounts))
    project.table["volumes"]["cache"] = _TMPFS_BACKED if "backed" in place else {}
    project.application["volumes"].append(mounts[place])
    script = rng.choice([f"date >{STATE}/$(cat /etc/hostname)"] * 2 + [f"ls {STATE}"])
    project.run_first("tickets", script)
    return f"the application has a cache in {place}, and begins with `{script}`"


# Networks


def _fix_addresses(project: Project, names: list[str], first: int, ip_range: str) -> None:
    pool = {"subnet": f"{project.subnet}.0/24", "gateway": f"{project.subnet}.1"}
    if ip_range:
        pool["ip_range"] = f"{project.subnet}.{ip_range}"
    project.table["networks"]["peers"]["ipam"] = {"config": [pool]}
    for number, name in enumerate(names, first):
        networks = project.services[name]["networks"]
        networks["peers"] = {**(networks["peers"] or {}), "ipv4_address": f"{project.subnet}.{number}"}


@KINDS.on()
def subnets(project: Project, rng: Random) -> str:
    first, ip_range = rng.choice(
        [(2, ""), (3, ""), (2, "0/25"), (129, "128/25"), (2, "128/25"), (100, ""), (200, "0/25"), (0, "")]
    )
    names = [name for name in project.services if name != "tickets"] if first else []
    _fix_addresses(project, names, first, ip_range)
    addresses = f"fixed addresses from .{first} for {', '.join(names)}" if names else "no fixed address"
    return f"the network has a subnet, the ip_range {ip_range or 'of the default'}, and {addresses}"


@KINDS.on(REPLICATED, STATELESS)
def numeric_addresses(project: Project, rng: Random) -> str:
    first, ip_range = rng.choice([(10, ""), (10, "128/25"), (2, "128/25"), (2, "")])
    names = [*project.nodes, *(["db"] if project.topology == STATELESS else [])]
    _fix_addresses(project, names, first, ip_range)
    number = first + rng.choice([0, 1, 2, 20])
    if by_hosts_file := rng.random() < 0.4:
        project.application["extra_hosts"] = [f"cluster={project.subnet}.{number}"]
    host = "cluster" if by_hosts_file else f"{project.subnet}.{number}"
    project.application["environment"] |= _store(f"{host}:7400/cluster/tickets")
    return (
        f"the nodes have addresses from .{first}, the ip_range is {ip_range or 'the default'}, and the application "
        f"dials .{number}{' through extra_hosts' if by_hosts_file else ''}"
    )


@KINDS.on(REPLICATED, STATELESS)
def aliases(project: Project, rng: Random) -> str:
    owners = rng.sample(project.nodes, rng.choice([1, 2, 3, 3]))
    alias, dialled = rng.choice(
        [("laila", "laila"), ("store", "laila"), *2 * [("store.local", "store.local")]]
    )
    network = rng.choice(["peers", "peers", "peers", "default", "admin"])
    project.table["networks"]["admin"] = {"internal": True}
    for node in project.nodes:
        project.services[node]["networks"] = {"peers": None}
        if node in owners:
            project.services[node]["networks"][network] = {"aliases": [alias]}
    project.application["environment"] |= _store(f"{dialled}:7400/cluster/tickets")
    return (
        f"only {', '.join(owners)} have an alias, {alias} on {network}, and the application dials {dialled}"
    )


# Users


def _draw_user(rng: Random) -> Table:
    users: list[Table] = [
        {"user": "4242:0"},
        {"user": "4242"},
        {"user": "4242:4242"},
        {"user": "4242:4242", "group_add": ["0"]},
        {"user": "4242:4242", "group_add": ["10001"]},
        {"user": "10001:10001"},
        {"user": "0:0"},
        {"user": "65534:65534"},
    ]
    return rng.choice(users)


@KINDS.on()
def node_users(project: Project, rng: Random) -> str:
    user = _draw_user(rng)
    umask = rng.choice(["", "", "077", "002"])
    nodes = rng.choice([project.nodes, project.nodes, ["node2"]])
    for node in nodes:
        project.services[node] |= user
        if umask:
            project.run_first(node, f"umask {umask}")
    return f"{', '.join(nodes)} have {json.dumps(user)} and the umask {umask or 'of the default'}"


@KINDS.on(SHARED, SHARED, REPLICATED, STATELESS)
def application_users(project: Project, rng: Random) -> str:
    user = _draw_user(rng)
    umask = rng.choice(["", "077", "002"])
    name = rng.choice(["tickets", "tickets", "tickets-b"])
    if name == "tickets-b":
        project.split_application()
    project.services[name] |= user
    if umask:
        project.run_first(name, f"umask {umask}")
    return f"{name} has {json.dumps(user)} and the umask {umask or 'of the default'}"


@KINDS.on(REPLICATED, REPLICATED, STATELESS)
def later_users_of_data(project: Project, rng: Random) -> str:
    project.deploy()
    owners, volumes = _data(project)
    old = "999:999" if project.topology == STATELESS else "10001:0"
    user = rng.choice(["4242:0", "4242:0", "4242:4242", "0:0", old, old.replace(":", ":1")])
    script = rng.choice(
        ["", "", f"chown -R {user} /data/*", f"chown -R {user} /data/*", f"chown {user} /data/*"]
    )
    for name in owners:
        project.services[name]["user"] = user
    if script:
        project.add_one_shot("chown", script, owners, volumes=volumes)
    return (
        f"after a deployment, {', '.join(owners)} get the user {user}, and the one-shot `{script or 'none'}`"
    )


@KINDS.on(SHARED)
def later_users_of_the_shared_volume(project: Project, rng: Random) -> str:
    project.deploy()
    user = rng.choice(["4242:0", "4242:0", "0:0", "10001:4242"])
    script = rng.choice(["", "", f"chown -R {user} /mnt/shared/tickets", f"chown {user} /mnt/shared/tickets"])
    project.application["user"] = user
    if script:
        project.add_one_shot("chown", script, ["tickets"], volumes=[mount("shared", "/mnt/shared")])
    return f"after a deployment, the application gets the user {user}, and the one-shot `{script or 'none'}`"


@KINDS.on()
def later_users_of_private_files(project: Project, rng: Random) -> str:
    umask = rng.choice(["077", "077", "022", "002"])
    volume = project.add_volume("uploads", STATE)
    write = f"(umask {umask}; date >>{STATE}/journal)"
    # On the shared volume, another user of the application would fail for another reason.
    owner = "worker" if project.topology == SHARED else rng.choice(["tickets", "worker"])
    if owner == "worker":
        project.add_daemon(owner, f"set -e; {write}; {_IDLE}", volumes=[volume])
    else:
        project.application["volumes"].append(volume)
        project.run_first(owner, write)
    project.deploy()
    user = rng.choice(["4242:0", "4242:0", "10001:4242"])
    script = rng.choice(["", "", "", f"chown -R {user} {STATE}", f"chown {user} {STATE}"])
    project.services[owner]["user"] = user
    if script:
        project.add_one_shot("chown", script, [owner], volumes=[volume])
    return (
        f"after {owner} has written to its volume with the umask {umask}, it gets the user {user}, "
        f"and the one-shot `{script or 'none'}`"
    )


# One-shots


@KINDS.on()
def migrations(project: Project, rng: Random) -> str:
    if project.topology == STATELESS:
        statement = rng.choice(
            [
                "CREATE TABLE seats (id int)",
                "CREATE TABLE IF NOT EXISTS seats (id int)",
                "CREATE TABLE IF NOT EXISTS seats (id int PRIMARY KEY); INSERT INTO seats VALUES (1)",
                "CREATE TABLE IF NOT EXISTS seats (id int); INSERT INTO seats VALUES (1)",
                "DROP SCHEMA public CASCADE; CREATE SCHEMA public",
                "DROP SCHEMA IF EXISTS reports CASCADE; CREATE SCHEMA reports",
            ]
        )
        script = f"PGPASSWORD=laila psql --host db --command '{statement}'"
        project.add_one_shot("migrate", script, project.nodes, image=DATABASE_IMAGE, networks={"peers": None})
        project.depend("migrate", "db")
        return f"a one-shot runs `{statement}`"
    script = rng.choice(
        ["mkdir seats", "mkdir -p seats", "set -C; date >seeded", "date >seeded", "mkdir seats || true"]
    )
    one_shot = project.add_one_shot("migrate", script, ["tickets"])
    place = rng.choice(["a volume", "a volume", "its container", "a tmpfs"])
    if place == "a volume":
        one_shot["volumes"] = [project.add_volume("work", STATE)]
    elif place == "a tmpfs":
        one_shot["tmpfs"] = [STATE]
    return f"a one-shot runs `{script}` in {place}"


@KINDS.on()
def wipes(project: Project, rng: Random) -> str:
    owners, volumes = _data(project)
    marks = project.add_volume("marks", "/marks")
    script = rng.choice(
        [
            "rm -rf /data/*/*",
            "rm -rf /data/*/*",
            "[ -e /tmp/done ] || rm -rf /data/*/*; touch /tmp/done",
            "[ -e /marks/done ] || rm -rf /data/*/*; touch /marks/done",
            "rm -rf /data/*/lost+found",
            "rm -rf /marks/*",
        ]
    )
    project.add_one_shot("reset", script, owners, volumes=[*volumes, marks])
    return f"a one-shot, with the volumes of the tickets below /data, runs `{script}`"


@KINDS.on()
def filled_volumes(project: Project, rng: Random) -> str:
    is_tmpfs = rng.random() < 0.65
    volume = project.add_volume("settings", "/settings", **(_TMPFS_BACKED if is_tmpfs else {}))
    project.add_one_shot("render", "echo 'seats=100' >/settings/shop.conf", ["tickets"], volumes=[volume])
    if is_kept := rng.random() < 0.7:
        project.add_daemon("keeper", _IDLE, volumes=[volume])
        project.depend("render", "keeper")
    script = rng.choice(
        ["cat /settings/shop.conf"] * 3 + ["cat /settings/shop.conf || echo 'using defaults'"]
    )
    project.application["volumes"].append(volume)
    project.run_first("tickets", script)
    return (
        f"a one-shot fills a volume {'in a tmpfs' if is_tmpfs else 'on disk'}, which "
        f"{'a' if is_kept else 'no'} service keeps mounted, and the application begins with `{script}`"
    )


@KINDS.on()
def chowns(project: Project, rng: Random) -> str:
    owners, volumes = _data(project)
    user = "999:999" if project.topology == STATELESS else "10001:0"
    command = rng.choice(
        [
            f"chown -R {user}",
            f"chown -R {user}",
            "chown -R 1000:1000",
            "chown -R 0:0",
            "chmod -R 644",
            "chmod -R o=",
        ]
    )
    paths = rng.choice(["/data/*", "/data/*/*"])
    project.add_one_shot("permissions", f"{command} {paths} || true", owners, volumes=volumes)
    return f"a one-shot, with the volumes of the tickets below /data, runs `{command} {paths}`"


# Addresses


@KINDS.on(REPLICATED, STATELESS)
def store_addresses(project: Project, rng: Random) -> str:
    hosts = rng.choice(
        ["laila:7400", "node2:7400", "node1:7400,node3:7400", "node4:7400,node1:7400"] * 2 + ["node1:7480"]
    )
    path = rng.choice(
        ["cluster/tickets"] * 3 + ["cluster/ticket", "cluster", "clusters/tickets", "scratch/tickets"]
    )
    credential = rng.choice(["tickets", "write"])
    project.application["environment"] |= _store(f"{hosts}/{path}")
    project.application["secrets"][0]["source"] = f"laila_{credential}_credential"
    return f"the application dials {hosts}/{path} with the credential {credential}"


@KINDS.on(REPLICATED, STATELESS)
def addresses_of_copies(project: Project, rng: Random) -> str:
    project.application["secrets"][0]["source"] = "laila_write_credential"
    second = project.split_application()
    addresses = rng.choice(
        [
            ("node1:7400/cluster/tickets", "node2:7400/cluster/tickets"),
            ("laila:7400/cluster/shop", "node3:7400,node2:7400/cluster/shop"),
            ("laila:7400/cluster", "node1:7400/cluster"),
            ("laila:7400/cluster/tickets", "laila:7400/cluster/tickets?ttl=5s"),
            ("laila:7400/cluster/tickets", "laila:7400/cluster/tickets-b"),
            ("laila:7400/cluster/tickets", "laila:7400/cluster"),
            ("node1:7400/scratch/tickets", "node2:7400/scratch/tickets"),
        ]
    )
    for service, address in zip((project.application, second), addresses, strict=True):
        service["environment"] |= _store(address)
    return f"one copy dials {addresses[0]}, and the other {addresses[1]}"


@KINDS.on(REPLICATED, STATELESS)
def balancers(project: Project, rng: Random) -> str:
    every_node = [f"{node}:7400" for node in project.nodes]
    targets = rng.choice(
        [every_node, every_node, ["laila:7400"], ["node4:7400", *every_node], ["laila:7480"]]
    )
    policy = rng.choice(["unless-stopped", "always", "always", "no"])
    networks = rng.choice([["peers", "default"]] * 4 + [["default"]])
    project.add_service(
        "balancer",
        entrypoint=["python3", "-ISc", _BALANCER, *targets],
        restart=policy,
        networks=dict.fromkeys(networks),
        healthcheck=listens(7400),
    )
    project.depend("tickets", "balancer")
    project.application["environment"] |= _store("balancer:7400/cluster/tickets")
    if is_only_way := rng.random() < 0.5:
        del project.application["networks"]["peers"]
    return (
        f"the application dials a balancer for {', '.join(targets)}, which has restart: {policy} and the networks "
        f"{', '.join(networks)}; it {'cannot' if is_only_way else 'can'} reach the nodes itself"
    )


@KINDS.on(SHARED)
def lock_directories(project: Project, rng: Random) -> str:
    first, second = rng.choice(
        [
            ("/tmp/locks", "/tmp/locks"),
            ("/dev/shm/locks", "/dev/shm/locks"),
            (f"{STATE}/locks", f"{STATE}/locks"),
            ("/mnt/shared/locks", "/mnt/shared/lock"),
            ("/mnt/shared/locks", "/mnt/shared/locks/b"),
            ("/mnt/shared/locks", "/mnt/shared/locks/"),
            ("/mnt/shared/locks", "flock:/mnt/shared/locks"),
            ("/mnt/shared/mutexes", "/mnt/shared/mutexes"),
            ("/mnt/shared/locks", "/mnt/shared/../shared/locks"),
            ("/mnt/shared/tickets", "/mnt/shared/tickets"),
        ]
    )
    if first != second:
        project.split_application()["environment"]["LAILA_LOCKS"] = second
    project.application["environment"]["LAILA_LOCKS"] = first
    return f"one copy locks in {first}, and the other in {second}"
