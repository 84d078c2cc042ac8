"""Request faults on containers that testcontainers has started, with the test itself as a client."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig
from laila.lab.faults.base import FaultHadNoEffect
from laila.system.runtime.concurrency import wait_until
from laila.testing import Lab
from tests.support.compose_projects import need_engine
from tests.support.effort import amount
from tests.support.ledger import APP, PORT, Ledger, ask, connect, exchange

pytestmark = pytest.mark.container
IMAGE = "laila-base:3.15"
with_both_kinds_of_agent = pytest.mark.parametrize("lab", amount(["host"], ["host", "side"]), indirect=True)


@pytest.fixture(scope="module")
def containers() -> Iterator[dict[str, Any]]:
    from testcontainers.core.config import testcontainers_config
    from testcontainers.core.container import DockerContainer
    from testcontainers.core.network import Network

    need_engine(IMAGE)
    testcontainers_config.ryuk_disabled = True
    with ExitStack() as stack:
        network, started = stack.enter_context(Network()), {}
        for name, options in (("store", ""), ("gateway", f"store:{PORT}")):
            container = DockerContainer(IMAGE).with_command(
                f"python3 -IS /app.py 0.0.0.0 {PORT} {name} {options}"
            )
            container.with_network(network).with_network_aliases(name).with_exposed_ports(PORT)
            started[name] = stack.enter_context(container.with_volume_mapping(str(APP), "/app.py"))
        yield started


def published(container: Any) -> str:
    return f"127.0.0.1:{container.get_exposed_port(PORT)}"


def answers(address: str) -> bool:
    try:
        return ask(address, "PING") == "done"
    except OSError:
        return False


@pytest.fixture
def lab(
    containers: dict[str, Any], request: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Lab]:
    monkeypatch.setenv("LAILA_LAB_AGENTS", getattr(request, "param", "host"))
    assert wait_until(lambda: answers(published(containers["gateway"])), 60)
    with Lab.adopt(containers, out=tmp_path) as lab:
        yield lab
    assert wait_until(lambda: answers(published(containers["gateway"])), 60)


@with_both_kinds_of_agent
def test_the_proxy_is_transparent_and_hits_only_the_named_link(lab: Lab, containers: dict[str, Any]) -> None:
    store, gateway = published(containers["store"]), published(containers["gateway"])
    peers = ask(store, "WHOAMI"), ask(gateway, "WHOAMI")
    entry = lab.controller.run_id
    with connect(store) as older:
        exchange(older, "PING")
        with lab.fault("drop-reply:match=book@test/store") as (proof,):
            assert "after resetting 1 older" in proof
            with pytest.raises(ConnectionError):
                exchange(older, "PING")
            assert (ask(store, "WHOAMI"), ask(gateway, "WHOAMI")) == peers
            assert ask(gateway, f"BOOK {entry}-a") == "done"
            with pytest.raises(ConnectionError):
                ask(store, f"BOOK {entry}-b")
    with connect(store) as pooled:
        assert exchange(pooled, f"LIST {entry}") == f"{entry}-a {entry}-b"
        with lab.fault("drop-reply:match=book%20@gateway/store"):
            ask(gateway, f"BOOK {entry}-c")
        assert exchange(pooled, f"LIST {entry}-c") == f"{entry}-c {entry}-c"
    with pytest.raises(FaultHadNoEffect, match="0 of 1 requests from test to store were selected"):
        with lab.fault("drop-request:match=commit@test/store:timeout=0.1"):
            ask(store, "PING")


@pytest.mark.thorough(but=["reply"])
@pytest.mark.parametrize("moment", ["request", "reply"])
@with_both_kinds_of_agent
def test_a_node_dies_at_the_selected_message(lab: Lab, moment: str) -> None:
    store, entry = lab.nodes["store"], lab.controller.run_id
    with lab.fault(f"kill-on-{moment}:match=book@test/store"):
        assert ask(store.address(PORT), "PING") == "done"
        with connect(store.address(PORT)) as connection:
            connection.sendall(f"BOOK {entry}\n".encode())
            assert wait_until(lambda: store.state == "exited", 60)
            connection.settimeout(0.2)
            with suppress(ConnectionError, TimeoutError):
                assert connection.recv(100) == b""
    assert (f"booked {entry}" in store.logs()) == (moment == "reply")
    assert "held back during the kill; store has exited" in lab.manual.injected[-1].last_proof
    assert store.state == "running"


def test_closing_the_lab_cleans_up_after_a_killed_proxy(lab: Lab) -> None:
    lab.controller.interception.begin(["store"])
    os.kill(lab.controller.interception._agents["store"].must("hello")["pid"], signal.SIGKILL)
    assert wait_until(lambda: not answers(lab.nodes["store"].address(PORT)), 30)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "faults",
    [
        "slice,slow-close:ms=100:side=request@gateway/store,delay-reply:ms=50@store,delay-request:ms=50@test/gateway",
        "limit-data:bytes=2@test/gateway,drop-request:count=0@gateway/store:for=1",
        "latency:ms=20@gateway/store+drop-request@gateway/store,refuse@gateway/store:for=1+slice@test/gateway:delay=2",
        "slice:count=0@test/gateway:for=4+kill@gateway:for=0.5,kill-on-request:node=gateway@gateway/store",
    ],
)
def test_request_faults_work_in_schedules_with_other_faults(lab: Lab, faults: str) -> None:
    result = lab.run(Ledger, faults=faults, duration=1)
    assert result.check().faults


def test_a_delayed_reply_measures_the_timeout_of_its_client(lab: Lab, containers: dict[str, Any]) -> None:
    with lab.fault("delay-reply:match=ping@test/store"), connect(published(containers["store"])) as client:
        client.settimeout(1.5)
        with pytest.raises(TimeoutError):
            exchange(client, "PING")
    record = lab.manual.injected[-1].to_dict(0.0)
    timeout = record["client_timeout_ms"]
    assert (
        (f"the client gave up after {timeout} ms" in record["proof"])
        if timeout
        else "gave up" not in record["proof"]
    )


def test_invalid_faults_say_what_to_write(lab: Lab) -> None:
    for spec, message in {
        "drop-reply@store/test": "the server comes last",
        "drop-reply@store.gateway": "with one server",
        "drop-reply@nobody/store": "there is no node nobody",
        "slice:side=both@store": "side must be reply or request",
        "kill-on-reply:node=nobody@store": "there is no node 'nobody'",
        "kill-on-reply:count=2@store": "use repeat=",
    }.items():
        with pytest.raises(BadConfig, match=message), lab.fault(spec):
            pass
