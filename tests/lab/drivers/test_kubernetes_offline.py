"""The parts of the kubernetes driver that need no cluster."""

from __future__ import annotations

import builtins
import json
import os
import socket
import sys
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml

from laila.cli.lab.arguments import NodeArguments
from laila.cli.lab.runs import choose_driver, load_topology
from laila.errors import BadConfig, LabError
from laila.lab import drivers, topology
from laila.lab.drivers import run_registry
from laila.lab.drivers.kubernetes import forwarding, manifests, namespace, pod_status
from laila.lab.drivers.kubernetes.cluster import CLOSE_OPCODE, Cluster, error_summary, exit_code
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults import packet_rules
from laila.lab.faults.packet_rules import Addresses
from laila.lab.run import persistent_labs, topology_file
from laila.lab.topology import KubernetesSpec
from laila.promises import topologies
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.system.host_port import split_address

ROOT = Path(__file__).parents[3]
KUBECONFIG = {
    "apiVersion": "v1",
    "kind": "Config",
    "current-context": "one",
    "contexts": [{"name": "one", "context": {"cluster": "one", "user": "me"}}],
    # Nobody listens at port 1.
    "clusters": [{"name": "one", "cluster": {"server": "http://127.0.0.1:1"}}],
    "users": [{"name": "me", "user": {"token": "none"}}],
}


def run_of(shape: topology.Topology) -> run_registry.Run:
    controller = ProcessId.of(os.getpid())
    return run_registry.Run(run_registry.new_run_id(), "kubernetes", shape.to_dict(), "check", controller)


@pytest.fixture
def nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The kubeconfig of a cluster that does not answer."""
    file = tmp_path / "kubeconfig"
    file.write_text(yaml.safe_dump(KUBECONFIG))
    monkeypatch.setenv("KUBECONFIG", str(file))
    return str(file)


def of_pods(**spec: Any) -> topology.Topology:
    nodes = (topology.NodeSpec("db-0", workload="statefulset/db"),)
    return topology.Topology("db", nodes, source=KubernetesSpec(**spec))


def metadata(run: run_registry.Run, home: str) -> dict[str, Any]:
    annotations = {namespace.CONTROLLER: str(run.controller), namespace.HOME: home}
    return {
        "name": namespace.default_name(run.run_id),
        "labels": namespace.run_labels(run),
        "annotations": annotations,
    }


def test_gc_finds_only_the_namespaces_of_this_registry() -> None:
    run = run_of(replicated())
    listed = [metadata(run, "mine"), metadata(run, "other"), {**metadata(run, "mine"), "name": "copy"}]
    assert list(namespace.labelled_runs(listed, "mine")) == [(run.run_id, "check", str(run.controller))]


def test_the_image_option_is_accepted_for_pods(nobody: str) -> None:
    """The command gets as far as the cluster, which does not answer."""
    options = NodeArguments(topology="replicated", driver="kubernetes", image="mine:1")
    with pytest.raises(LabError, match=r"127\.0\.0\.1"):
        choose_driver(options, load_topology(options))


def test_a_registry_has_one_name_for_good() -> None:
    assert run_registry.home_id() == ""
    home_id = run_registry.home_id(make=True)
    assert len(home_id) == 32
    assert run_registry.home_id(make=True) == run_registry.home_id() == home_id
    assert run_registry.runs() == []


def test_gc_asks_no_cluster_where_no_namespace_was_made(nobody: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    def namespaces(self: Cluster, label: str) -> list[dict[str, Any]]:
        asked.append(label)
        controller = replace(ProcessId.of(os.getpid()), pid=1 << 22)
        run = replace(run_of(replicated()), controller=controller)
        return [metadata(run, run_registry.home_id())]

    monkeypatch.setattr(Cluster, "namespaces", namespaces)
    assert [run for run in persistent_labs.labelled() if run.driver == "kubernetes"] == []
    assert asked == []
    run_registry.home_id(make=True)
    (found,) = (run for run in persistent_labs.labelled() if run.driver == "kubernetes")
    assert asked == [namespace.RUN_LABEL]
    assert (found.mode, found.controller.pid) == ("check", 1 << 22)


def test_gc_goes_on_without_a_cluster_that_answers(nobody: str) -> None:
    run_registry.home_id(make=True)
    assert [run for run in persistent_labs.labelled() if run.driver == "kubernetes"] == []
    Path(nobody).write_text("{ no yaml")
    assert [run for run in persistent_labs.labelled() if run.driver == "kubernetes"] == []


# -- what is said


@pytest.mark.parametrize(
    ("status", "code"),
    [
        ({"status": "Success"}, 0),
        ({"status": "Failure", "details": {"causes": [{"reason": "ExitCode", "message": "137"}]}}, 137),
    ],
)
def test_exit_codes(status: dict[str, Any], code: int) -> None:
    assert exit_code(json.dumps(status).encode()) == code


def test_a_program_that_was_never_started_has_no_code() -> None:
    told = json.dumps({"status": "Failure", "message": 'exec: "x": executable file not found'}).encode()
    with pytest.raises(LabError, match="did not run the program: exec: .x.: executable file not found"):
        exit_code(told)
    with pytest.raises(LabError, match="ended before the program did"):
        exit_code(b"")


def waiting(reason: str, message: str = "") -> Any:
    state = SimpleNamespace(
        waiting=SimpleNamespace(reason=reason, message=message), running=None, terminated=None
    )
    status = SimpleNamespace(
        container_statuses=[SimpleNamespace(name="node", state=state)],
        init_container_statuses=None,
        conditions=[],
        phase="Pending",
    )
    return SimpleNamespace(status=status, metadata=SimpleNamespace(deletion_timestamp=None))


def test_a_pod_that_will_never_run_says_why_and_what_to_do() -> None:
    assert pod_status.start_failure(waiting("ContainerCreating")) == ""
    assert (
        pod_status.progress(waiting("ContainerCreating"))
        == "its container node is waiting: ContainerCreating"
    )
    message = pod_status.start_failure(waiting("ImagePullBackOff", "Back-off  pulling\nimage x"))
    assert message.startswith("ImagePullBackOff (Back-off pulling image x): push the image")
    assert pod_status.progress(None) == "it has no pod yet"
    assert not pod_status.is_running(waiting("ContainerCreating"), "node")


def test_what_an_api_server_said_is_one_line() -> None:
    error = SimpleNamespace(body=json.dumps({"message": "pods is forbidden"}), reason="Forbidden")
    assert error_summary(error) == "pods is forbidden"  # type: ignore[arg-type]


def test_without_a_kubeconfig(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    with pytest.raises(LabError, match="no cluster is configured .*set KUBECONFIG to the file of a cluster"):
        drivers.choose("kubernetes", of_pods(chart="c"))


def test_a_context_that_is_not_there(nobody: str) -> None:
    shape = of_pods(chart="c", context="two")
    with pytest.raises(LabError, match="two.*--context"):
        drivers.choose("kubernetes", shape)


def test_a_cluster_that_does_not_answer(nobody: str) -> None:
    with pytest.raises(LabError, match="http://127.0.0.1:1 does not answer .*set KUBECONFIG"):
        drivers.choose("kubernetes", of_pods(chart="c"))


def test_without_the_client_library(monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def missing(name: str, *words: Any, **more: Any) -> Any:
        if name == "kubernetes":
            raise ImportError(name)
        real(name, *words, **more)
        return sys.modules[name]

    monkeypatch.setattr("importlib.import_module", missing)
    with pytest.raises(LabError, match=r"pip install 'laila-kit\[lab,kubernetes\]'"):
        drivers.choose("kubernetes", of_pods(chart="c"))


def test_network_volumes_are_not_for_it() -> None:
    with pytest.raises(
        BadConfig, match="kubernetes driver does not support sshfs volumes, because the manifests define"
    ):
        drivers.make(run_of(shape := shared_volume(3, "sshfs")), shape)


def test_an_existing_namespace_must_be_confirmed_by_its_name(
    nobody: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Cluster, "version", lambda self: "v1.34.3")
    monkeypatch.setattr(Cluster, "allowed", lambda *_: True)
    monkeypatch.setenv("LAILA_LAB_CONFIRM_NAMESPACE", "staging")
    with pytest.raises(BadConfig, match="--confirm-namespace production"):
        drivers.choose("auto", of_pods(attach="production"))
    assert drivers.choose("auto", of_pods(attach="staging")).name == "kubernetes"


# -- topologies and manifests


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('attach = "a"\nconfirmed = "a"', "cannot confirm its own namespace"),
        ('attach = "a"\nchart = "c"', "remove `chart`"),
        ('manifests = "m"\nvalues = "v"', "need a `chart`"),
        ('chart = "c"\npod_security = "strict"', "baseline or restricted"),
        ('chart = "c"\nsecrets = { a = [{ name = "key" }] }', "either `source` or `random`"),
        ('chrat = "c"', "unknown key chrat"),
    ],
)
def test_invalid_tables(table: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        topologies.from_toml(f"[kubernetes]\n{table}")


def test_a_topology_survives_the_record_of_its_run() -> None:
    shape = of_pods(
        chart="c", set={"a": {"b": [1]}}, secrets={"s": (topology.FileSpec("key", random="main"),)}
    )
    assert topology_file.from_dict(json.loads(json.dumps(shape.to_dict()))) == shape


def notes() -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((ROOT / "tests/k8s/notes/objects.yaml").read_text()))


@pytest.mark.parametrize(
    ("selector", "names"),
    [
        ("", "store-0 web-0 web-1"),
        ("app=web", "web-0 web-1"),
        ("app != web, notes", "store-0"),
        ("app in (store, db),!other", "store-0"),
        ("app notin (store)", "web-0 web-1"),
    ],
)
def test_labels_select_the_nodes(selector: str, names: str) -> None:
    nodes = manifests.select_nodes(KubernetesSpec(selector=selector), notes())
    assert [node.name for node in nodes] == names.split()
    assert {(node.container, node.port) for node in nodes} == {("server", 8000)}


def test_the_other_workloads_are_applications_of_a_system() -> None:
    nodes = manifests.select_nodes(KubernetesSpec(), notes(), lambda workloads, _: [(workloads[1], "")])
    assert [(node.name, node.application) for node in nodes] == [
        ("web-0", False),
        ("web-1", False),
        ("store-0", True),
    ]


class ForwardedStream:
    """The stream of a forwarded port, whose server has sent a reply. It ends only when the client has gone."""

    def __init__(self, reply: bytes) -> None:
        self.messages = [b"\0port", b"\1port", b"\0" + reply]
        self.aborted = threading.Event()

    def recv_data(self) -> tuple[int, bytes]:
        if self.messages:
            return 2, self.messages.pop(0)
        self.aborted.wait(60)
        return CLOSE_OPCODE, b""

    def abort(self) -> None:
        self.aborted.set()

    shutdown = abort


@pytest.mark.parametrize(("header", "is_named"), [(b"Server: shop", True), (b"content-length: 2", False)])
def test_a_timeout_through_a_forwarded_port_names_the_missing_length(
    monkeypatch: pytest.MonkeyPatch, header: bytes, is_named: bool
) -> None:
    stream = ForwardedStream(b"HTTP/1.0 200 OK\r\n" + header + b"\r\n\r\nok")
    monkeypatch.setattr(forwarding, "open_stream", lambda *_: stream)
    cluster = SimpleNamespace(
        in_background=lambda work, *args: threading.Thread(target=work, args=args).start()
    )
    pods: Any = SimpleNamespace(cluster=cluster, location=lambda name: ("lab", name, "main"))
    with closing(forwarding.PortForwards(pods)) as forwards:
        with socket.create_connection(split_address(forwards.address("shop-0", 8000)), 60) as client:
            assert client.recv(100).endswith(b"ok")
            client.settimeout(0.2)
            with pytest.raises(TimeoutError):
                client.recv(100)
        assert stream.aborted.wait(60)
        assert ("without Content-Length from port 8000 of shop-0" in forwards.take_hint()) == is_named
        assert not forwards.take_hint()


def test_a_selection_without_nodes_lists_what_there_is() -> None:
    with pytest.raises(BadConfig, match=r"found: store \(app=store,notes=allowed\), web"):
        manifests.select_nodes(KubernetesSpec(selector="app=db"), notes())
    with pytest.raises(BadConfig, match="not a label selector"):
        manifests.select_nodes(KubernetesSpec(selector="app: db"), notes())
    with pytest.raises(BadConfig, match="no container 'sidecar'; they have server"):
        manifests.select_nodes(KubernetesSpec(container="sidecar"), notes())


def test_manifests_never_reach_into_the_namespace_that_they_name() -> None:
    def config(namespace: str, peer: str = "") -> dict[str, Any]:
        return {"kind": "ConfigMap", "metadata": {"namespace": namespace}, "data": {"peer": peer}}

    subjects = [{"namespace": "live"}, {"namespace": "monitoring"}]
    moved = [config("live"), {"kind": "ClusterRoleBinding", "metadata": {}, "subjects": subjects}]
    manifests.move(moved, "run")
    assert (moved[0], subjects) == (config("run"), [{"namespace": "run"}, {"namespace": "monitoring"}])
    for address in ("db.live.svc.cluster.local", "db.live:5432", "db-0.db.live"):
        with pytest.raises(BadConfig, match='namespace = "live"'):
            manifests.move([config("live", address), {"kind": "Service", "metadata": {"name": "db"}}], "run")
    with pytest.raises(BadConfig, match="span the namespaces a, b"):
        manifests.move([config("a"), config("b")], "run")


def test_replies_of_a_service_are_hit_once_where_they_leave() -> None:
    addresses = {"web": Addresses(["10.0.0.1"]), "db": Addresses(["10.0.0.2"], service_ports=[("tcp", 80)])}
    (match,) = packet_rules.at_node("db", [("db", "web")], ["in"], addresses)
    assert (match.addresses, match.ports) == ("-d 10.0.0.1", "--sport 80")
    assert packet_rules.service_exemptions("web", [("db", "web")], ["in"], addresses) == [
        "-s 10.0.0.2 ! -i lo -p tcp --sport 80 -j RETURN"
    ]
