"""The copy of a compose project reaches nothing outside itself. The outside is a server or a container of each test."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import uuid
from contextlib import chdir, closing, contextmanager
from pathlib import Path

import pytest

from laila.errors import BadConfig, LabError
from laila.lab.drivers import confinement
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.egress import firewall, name_servers, rules, ways_out
from laila.lab.drivers.deployment import uses_real_storage
from laila.lab.drivers.docker import engine
from laila.lab.run import persistent_labs
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.lab.run.topology_file import from_dict
from laila.lab.topology.destinations import Destination
from laila.promises.topologies import load
from tests.support.compose_projects import need_engine, running, write
from tests.support.waiting import wait_until

IMAGE = "laila-base:3.15"
DIAL = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 20).close()"
LISTEN = "import socket, time; s = socket.create_server(('', 80)); print(flush=True); time.sleep(600)"
NAME_SERVER = """
import socket
stream = socket.create_server(("", 53))
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 53))
print(flush=True)
while True:
    request, client = server.recvfrom(512)
    question = request[12 : request.index(0, 12) + 5]
    record = bytes.fromhex("c00c 0001 0001 00000000 0004 7f000063")
    server.sendto(request[:2] + bytes.fromhex("8180 0001 0001 0000 0000") + question + record, client)
"""
"""Answers every request with 127.0.0.99."""
ASK = """
import socket, sys
client = socket.socket(type=socket.SOCK_DGRAM)
client.settimeout(20)
client.connect((sys.argv[1], 53))
client.send(bytes.fromhex(f"0001 {sys.argv[2]} 0001 0000 0000 0000") + b"\\4zone\\4test\\0\\0\\1\\0\\1")
print(client.recv(512).endswith(bytes([127, 0, 0, 99])))
"""
QUERY = "0100"
UPDATE = "2800"
HOST = "host.docker.internal"
BASE = {"image": IMAGE, "init": True, "extra_hosts": [f"{HOST}:host-gateway"]}
IDLE = {**BASE, "command": ["sleep", "infinity"]}


class Bucket:
    """A port of this machine. The kernel queues whoever connects to it."""

    def __init__(self):
        self.socket = socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
        self.socket.setblocking(False)
        self.port = self.socket.getsockname()[1]

    def was_reached(self):
        try:
            self.socket.accept()[0].close()
        except BlockingIOError:
            return False
        return True


@pytest.fixture
def bucket():
    need_engine(IMAGE)
    bucket = Bucket()
    with bucket.socket:
        yield bucket


def project(folder, services, topology="", **more):
    return write(folder, json.dumps({"services": services, **more}), topology)


def dialing(host, port):
    return ["python3", "-c", DIAL, host, str(port)]


def is_refused(driver, node, host, port):
    output = driver.exec(node, dialing(host, port))
    assert output.code == 0 or b"ConnectionRefusedError" in output.stderr, output.stderr
    return output.code != 0


def rules_of(run_id):
    saved = [subprocess.check_output([f"{program}-save"], text=True) for program in ("iptables", "ip6tables")]
    prefix = compose_file.bridge_prefix(f"laila-{run_id}")
    return [
        line for line in "".join(saved).splitlines() if f"laila-copy-{prefix}" in line or f"{prefix}+" in line
    ]


@contextmanager
def distant_server(mode="routed", program=LISTEN):
    """A container on another network. Yields that and the address. The engine routes packets to a `routed` one."""
    options = {"com.docker.network.bridge.gateway_mode_ipv4": mode}
    with closing(engine.connect()) as client:
        network = client.networks.create(f"laila-test-{uuid.uuid4().hex[:8]}", options=options)
        try:
            ports = dict.fromkeys(("80/tcp", "53/tcp", "53/udp"))
            server = client.containers.run(
                IMAGE, ["python3", "-c", program], network=network.name, ports=ports, detach=True
            )
            try:
                wait_until(server.logs, "the server to listen")
                server.reload()
                yield network.name, server.attrs["NetworkSettings"]["Networks"][network.name]["IPAddress"]
            finally:
                server.remove(force=True)
        finally:
            network.remove()


@pytest.mark.container
def test_no_service_reaches_this_machine_however_it_is_networked_or_started(tmp_path, bucket):
    first_act = {**BASE, "command": dialing(HOST, bucket.port)}
    services = {
        "web": {**BASE, "command": ["python3", "-m", "http.server", "80"], "ports": ["80"]},
        "inner": {**IDLE, "networks": ["inner"]},
        "shared": {**IDLE, "network_mode": "bridge"},
        "sidecar": {"image": IMAGE, "command": IDLE["command"], "network_mode": "service:web"},
        "job": first_act,
    }
    networks = {"inner": {"internal": True}, "default": {"enable_ipv6": True}}
    nodes = "".join(f'[[nodes]]\nname = "{name}"\n' for name in ("web", "inner", "shared"))
    with running(project(tmp_path, services, nodes, networks=networks)) as driver:
        compose = driver._project
        for name in driver.topology.names:
            driver.start(name)
        assert compose.container("job").wait()["StatusCode"] == 1
        driver.kill("web")
        driver.start("web")
        (web,) = compose.container("web").attrs["NetworkSettings"]["Networks"].values()
        inner = driver.engine.client.networks.get(f"{compose.name}_inner").attrs["IPAM"]["Config"][0][
            "Gateway"
        ]
        for name, host in [
            ("web", web["Gateway"]),
            ("web", web["IPv6Gateway"]),
            ("inner", inner),
            ("shared", HOST),
        ]:
            assert is_refused(driver, name, host, bucket.port), (name, host)
        assert compose.container("sidecar").exec_run(dialing(HOST, bucket.port)).exit_code == 1
        with pytest.raises(LabError, match="ConnectionRefusedError"):
            compose.run("run the job", ["run", "--rm", "-T", "job"], 60)
        assert not bucket.was_reached()
        listed = {
            f"{web['Gateway']}:{bucket.port}",
            f"[{web['IPv6Gateway']}]:{bucket.port}",
            f"{inner}:{bucket.port}",
        }
        assert listed < set(confinement.blocked(driver))

        wait_until(lambda: not is_refused(driver, "web", "web", 80), "the service to listen")
        (published,) = compose.container("web").attrs["NetworkSettings"]["Ports"]["80/tcp"]
        for address in (("127.0.0.1", int(published["HostPort"])), (web["IPAddress"], 80)):
            with socket.create_connection(address, 30) as client:
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                assert client.recv(12) == b"HTTP/1.0 200"
        assert rules_of(driver.run.run_id)
    assert rules_of(driver.run.run_id) == []


@pytest.mark.container
def test_only_what_the_topology_names_is_reached(tmp_path, bucket):
    with distant_server() as (_, address), closing(Bucket().socket) as other:
        file = project(tmp_path, {"web": IDLE}, f'reachable = ["{HOST}:{bucket.port}", "{address}:80"]')
        with running(file) as driver:
            driver.start("web")
            assert not is_refused(driver, "web", HOST, bucket.port)
            assert bucket.was_reached()
            assert not is_refused(driver, "web", address, 80)
            assert confinement.blocked(driver) == []
            assert is_refused(driver, "web", HOST, other.getsockname()[1])


@pytest.mark.container
def test_neither_a_route_nor_an_external_network_leads_to_another_container(tmp_path):
    need_engine(IMAGE)
    with distant_server() as (network, address):
        networks = {"default": {"name": network, "external": True}}
        with running(project(tmp_path, {"web": IDLE}, networks=networks)) as driver:
            driver.start("web")
            assert is_refused(driver, "web", address, 80)
            assert confinement.blocked(driver) == [f"{address}:80", f"the external network {network}"]
        with running(project(tmp_path, {"web": IDLE}, 'unconfined = ["web"]', networks=networks)) as driver:
            driver.start("web")
            assert not is_refused(driver, "web", address, 80)


@pytest.mark.container
def test_containers_on_other_bridges_are_refused_at_once_and_listed(tmp_path):
    need_engine(IMAGE)
    with distant_server("nat") as (_, older), running(project(tmp_path, {"web": IDLE})) as driver:
        driver.start("web")
        with distant_server("nat") as (_, newer):
            destinations = [(address, port) for address in (older, newer) for port in (80, 81)]
            for address, port in destinations:
                assert is_refused(driver, "web", address, port)
        assert set(confinement.blocked(driver)) == {f"{address}:{port}" for address, port in destinations}


def ask(driver, server, kind):
    """Send a request of DNS, and say what has become of it."""
    output = driver.exec("web", ["python3", "-c", ASK, server, kind])
    if b"ConnectionRefusedError" in output.stderr:
        return "refused"
    assert output.code == 0, output.stderr
    return "answered" if b"True" in output.stdout else "declined"


def with_resolver(monkeypatch, text):
    """Let the engine's machine seem to have this resolv.conf, which then names a server of the test."""
    needed = name_servers.needed
    monkeypatch.setattr(name_servers, "needed", lambda client, _: needed(client, text))


@pytest.mark.container
def test_no_name_server_is_reached_directly(tmp_path, monkeypatch):
    need_engine(IMAGE)
    with distant_server(program=NAME_SERVER) as (_, address):
        with_resolver(monkeypatch, f"nameserver {address}\n# Overrides: []")
        with running(project(tmp_path, {"web": IDLE})) as driver:
            driver.start("web")
            if driver.engine.client.api.api_version < "1.48":
                pytest.skip("this engine's resolver needs the way to the host's name servers")
            assert driver.exec("web", ["getent", "ahostsv4", "web"]).code == 0
            assert [ask(driver, address, kind) for kind in (QUERY, UPDATE)] == ["refused", "refused"]
            assert is_refused(driver, "web", address, 53)
            (network,) = driver.container("web").attrs["NetworkSettings"]["Networks"].values()
            assert is_refused(driver, "web", network["Gateway"], 53)
            assert set(confinement.blocked(driver)) == {f"{address}:53", f"{network['Gateway']}:53"}


@pytest.mark.container
def test_a_name_server_that_the_resolver_needs_gets_lookups_and_no_updates(tmp_path, monkeypatch):
    need_engine(IMAGE)
    with distant_server(program=NAME_SERVER) as (_, address):
        with_resolver(monkeypatch, f"nameserver {address}\nnameserver fd00::53\n# Overrides: [nameservers]")
        with running(project(tmp_path, {"web": {**IDLE, "dns": [address]}})) as driver:
            driver.start("web")
            assert ask(driver, "127.0.0.11", QUERY) == "answered"
            assert ask(driver, "127.0.0.11", UPDATE) == "declined"
            assert confinement.blocked(driver) == []
            assert ask(driver, address, UPDATE) == "refused"
            assert is_refused(driver, "web", address, 53)
            assert confinement.blocked(driver) == [f"{address}:53"]


@pytest.mark.container
def test_a_service_that_needs_the_outside_is_not_called_broken(tmp_path, bucket):
    def check(command):
        services = {
            "web": IDLE,
            "upload": {**BASE, "command": command, "healthcheck": {"test": ["CMD", "false"]}},
        }
        file = project(tmp_path, services, '[[nodes]]\nname = "web"\n')
        topology, plan = plan_check(load(str(file)), Plan(trial=False))
        with LabController(topology, RunOptions(directory=tmp_path)) as lab:
            return lab.run(plan, last=True)

    result = check(dialing(HOST, bucket.port))
    (blocked,) = result.blocked
    assert blocked.endswith(f":{bucket.port}")
    assert result.verdict.value == "unknown"
    assert f"has kept the copy from reaching {blocked}" in result.sentence
    assert json.loads((result.directory / "result.json").read_text())["blocked"] == [blocked]
    assert check(["false"]).verdict.value == "failed"


@pytest.mark.container
def test_a_service_that_cannot_be_blocked_starts_only_if_the_topology_names_it(tmp_path, bucket):
    upload = {"image": IMAGE, "network_mode": "host", "command": dialing("127.0.0.1", bucket.port)}
    services = {"web": IDLE, "upload": upload}
    advice = r'upload has `network_mode: host`.* `unconfined = \["upload"\]`'
    with pytest.raises(BadConfig, match=advice), running(project(tmp_path, services)):
        pass
    assert not bucket.was_reached()
    with running(project(tmp_path, services, 'unconfined = ["upload"]')):
        wait_until(bucket.was_reached, "the upload")


@pytest.mark.container
def test_nothing_starts_if_the_rules_cannot_be_installed(tmp_path, bucket, monkeypatch):
    monkeypatch.setattr(rules, "install_script", lambda *_: "iptables-restore --no-such-option\n")
    services = {"web": IDLE, "upload": {**BASE, "command": dialing(HOST, bucket.port)}}
    nodes = '[[nodes]]\nname = "web"\n'
    with (
        pytest.raises(LabError, match="cannot keep the copy from"),
        running(project(tmp_path, services, nodes)),
    ):
        pass
    assert not bucket.was_reached()
    with running(project(tmp_path, services, f'reachable = ["*"]\n{nodes}')):
        wait_until(bucket.was_reached, "the upload")


@pytest.mark.real
@pytest.mark.parametrize("options", [[], ["name=rootless"]], ids=["root", "rootless"])
def test_a_guard_that_does_not_see_the_bridges_refuses_and_a_rootless_engine_gets_the_remedy(options):
    def check(prefix):
        script = firewall._bridge_check(prefix, {"SecurityOptions": options})
        return subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=10)

    assert check("lo").returncode == 0
    refused = check("no-such-bridge")
    assert refused.returncode == 1
    assert ("DETACH_NETNS=false" in refused.stderr) == bool(options)


@pytest.mark.container
def test_a_rule_of_another_firewall_that_accepts_first_opens_nothing(tmp_path, bucket, monkeypatch):
    monkeypatch.setitem(rules._REFUSALS, "filter", ("-j ACCEPT",))
    with running(project(tmp_path, {"web": IDLE})) as driver:
        driver.start("web")
        briefly = DIAL.replace(", 20)", ", 1)")
        assert (
            b"TimeoutError" in driver.exec("web", ["python3", "-c", briefly, HOST, str(bucket.port)]).stderr
        )
    assert not bucket.was_reached()


@pytest.mark.container
def test_after_a_reboot_the_engine_starts_no_service_and_gc_needs_no_record(tmp_path):
    """To the containers and their volumes, a reboot is a stop of all."""
    need_engine(IMAGE)
    with running(project(tmp_path, {"web": IDLE})) as driver:
        driver.start("web")
        containers = [one for kind, one in driver.engine.resources() if kind == "container"]
        for container in containers:
            container.stop(timeout=0)
        with pytest.raises(driver.engine.errors.APIError, match="installed"):
            driver.container("web").start()
        run_id = driver.run.run_id
        (found,) = [run for run in persistent_labs.labelled() if run.run_id == run_id]
        with persistent_labs.attached(found) as collector:
            assert collector.remove() == []
        assert rules_of(run_id) == []


CONNECT = ["python3", "-c", "import socket; socket.socket(socket.AF_UNIX).connect('/mnt/run/db')"]


@contextmanager
def unix_server(folder):
    """A server at run/db in a folder."""
    (folder / "run").mkdir()
    with socket.socket(socket.AF_UNIX) as server, chdir(folder):  # the path of a socket must be short
        server.bind("run/db")
        server.listen()
        yield


@pytest.mark.container
def test_a_socket_in_a_writable_folder_of_the_project_is_cut_off_and_listed(tmp_path):
    need_engine(IMAGE)
    with (
        unix_server(tmp_path),
        running(project(tmp_path, {"web": {**IDLE, "volumes": [".:/mnt"]}})) as driver,
    ):
        driver.start("web")
        assert b"ConnectionRefusedError" in driver.exec("web", CONNECT).stderr
        assert confinement.blocked(driver) == [f"the socket {tmp_path}/run/db"]


@pytest.mark.container
@pytest.mark.parametrize(("mount", "real_storage"), [(".:/mnt:ro", "0"), (".:/mnt", "1")])
def test_a_socket_in_a_real_folder_of_the_project_is_a_way_out(tmp_path, monkeypatch, mount, real_storage):
    need_engine(IMAGE)
    monkeypatch.setenv("LAILA_LAB_USE_REAL_STORAGE", real_storage)
    services = {"web": {**IDLE, "volumes": [mount]}}
    with unix_server(tmp_path):
        with pytest.raises(BadConfig, match=r"web mounts .*/run/db"), running(project(tmp_path, services)):
            pass
        with running(project(tmp_path, services, 'unconfined = ["web"]')) as driver:
            driver.start("web")
            assert driver.exec("web", CONNECT).code == 0
            assert confinement.blocked(driver) == []


@pytest.mark.container
def test_a_socket_in_an_external_volume_is_a_way_out(tmp_path):
    need_engine(IMAGE)
    with closing(engine.connect()) as client:
        volume = client.volumes.create(f"laila-test-{uuid.uuid4().hex[:8]}")
        try:
            if not os.access(volume.attrs["Mountpoint"], os.W_OK):
                pytest.skip("only the engine can look into its volumes")
            services = {"web": {**IDLE, "volumes": ["theirs:/mnt:ro"]}}
            file = project(tmp_path, services, volumes={"theirs": {"external": True, "name": volume.name}})
            with (
                unix_server(Path(volume.attrs["Mountpoint"])),
                pytest.raises(BadConfig, match=r"web mounts .*/run/db"),
                running(file),
            ):
                pass
        finally:
            volume.remove()


def bind(source):
    return {"volumes": [{"type": "bind", "source": str(source), "target": "/mnt", "read_only": True}]}


def way_out(service, folder):
    networks = {"lan": {"driver": "macvlan"}, "default": {}}
    table = compose_file.normalized({"services": {"db": {}, "app": service}, "networks": networks})
    return ways_out.find(table, str(folder), "/run/user/1000/docker.sock").get("app", "")


@pytest.mark.parametrize(
    ("service", "way"),
    [
        ({"network_mode": "host"}, "has `network_mode: host`"),
        ({"network_mode": "their_default"}, "has `network_mode: their_default`"),
        ({"network_mode": "container:vpn"}, "has `network_mode: container:vpn`, a container that"),
        ({"volumes_from": ["container:theirs"]}, "has `volumes_from: container:theirs`"),
        ({"networks": {"default": None, "lan": None}}, "is on the macvlan network lan"),
        ({"provider": {"type": "cloud"}}, "is created by a provider"),
        ({"use_api_socket": True}, "has `use_api_socket`"),
        ({"pid": "host", "cap_add": ["CAP_SYS_ADMIN"]}, "has `pid: host`"),
        (bind("/var/run/docker.sock"), "mounts the socket"),
        (bind("/run/user"), "mounts /run/user, which holds the engine's socket"),
        (bind("/"), "mounts /, which holds the engine's socket"),
    ],
)
def test_the_ways_past_the_firewall_are_found(tmp_path, service, way):
    assert way_out(service, tmp_path).startswith(way)


@pytest.mark.parametrize(
    "service",
    [
        {"network_mode": "none"},
        {"network_mode": "bridge"},
        {"network_mode": "service:db"},
        {"volumes_from": ["db", "container:theirs:ro"]},
        {"networks": {"default": None}, "cap_add": ["NET_ADMIN"]},
    ],
)
def test_other_services_stay_behind_the_firewall(tmp_path, service):
    assert way_out(service, tmp_path) == ""


def test_the_socket_of_another_server_is_a_way_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(".s.PGSQL.5432")
    assert way_out(bind(tmp_path / ".s.PGSQL.5432"), tmp_path).startswith("mounts the socket")
    assert way_out(bind(tmp_path), tmp_path / "project").endswith("holds the socket .s.PGSQL.5432")
    (tmp_path / "run/db").mkdir(parents=True)
    (tmp_path / ".s.PGSQL.5432").rename(tmp_path / "run/db/socket")
    assert way_out(bind(tmp_path), tmp_path / "project").endswith("holds the socket run/db/socket")


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("API.example.com:443", "api.example.com", 443),
        ("db", "db", 0),
        ("10.1.0.0/16:5432", "10.1.0.0/16", 5432),
        ("fd00::1", "fd00::1", 0),
        ("[fd00::/64]:80", "fd00::/64", 80),
    ],
)
def test_a_destination_is_a_host_or_a_subnet(text, host, port):
    assert Destination.parse(text) == Destination(host, port)


@pytest.mark.parametrize(
    "text", ["", "https://example.com", "*.example.com", "db:0", "db:99999", "10.1.0.5/16", "10.1"]
)
def test_other_destinations_are_refused(text):
    with pytest.raises(BadConfig, match="reachable: "):
        from_dict({"compose": ["compose.yaml"], "nodes": [{"name": "db"}], "reachable": [text]})


@pytest.mark.parametrize("keys", [{"reachable": ["*"]}, {"unconfined": ["db"], "attach": "shop"}])
def test_the_keys_are_refused_where_nothing_is_confined(keys):
    with pytest.raises(BadConfig, match="apply only to compose files"):
        from_dict({"nodes": [{"name": "db"}], **keys})


@pytest.mark.container
def test_no_copy_writes_to_the_users_directories_unless_that_is_allowed(tmp_path, monkeypatch):
    need_engine(IMAGE)
    (tmp_path / "backups").mkdir()
    backup = tmp_path / "backups/latest"
    backup.write_text("real")
    file = project(tmp_path, {"web": {**IDLE, "volumes": ["./backups:/backups"]}})
    for allowed, expected in (("0", "real"), ("1", "copy")):
        monkeypatch.setenv("LAILA_LAB_USE_REAL_STORAGE", allowed)
        with running(file) as driver:
            driver.start("web")
            assert (
                driver.exec("web", ["sh", "-c", "cat /backups/*; printf copy >/backups/latest"]).stdout
                == b"real"
            )
        assert backup.read_text() == expected


def test_a_word_in_the_variable_for_real_storage_is_refused(monkeypatch):
    monkeypatch.setenv("LAILA_LAB_USE_REAL_STORAGE", "true")
    with pytest.raises(BadConfig, match="LAILA_LAB_USE_REAL_STORAGE must be 1 or 0, not 'true'"):
        uses_real_storage(from_dict({"nodes": [{"name": "db"}]}))
