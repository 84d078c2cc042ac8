"""The lab's commands to the relay of a real container, and SIGTERM during a request."""

from __future__ import annotations

import http.client
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from laila.lab.faults.base import FaultHadNoEffect
from laila.lab.faults.process_faults import IGNORED, main_program
from laila.lab.remote.calls import Hit, Outcome, Protocol
from laila.lab.remote.gate import Gate, GateStop
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import wait_until
from laila.testing import Lab
from tests.support.compose_projects import need_engine

pytestmark = pytest.mark.container
IMAGE, PORT = "laila-base:3.15", 8000


@pytest.fixture
def lab(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Lab]:
    """A web server below a shell, which ignores SIGTERM as PID 1."""
    from testcontainers.core.config import testcontainers_config
    from testcontainers.core.container import DockerContainer

    need_engine(IMAGE)
    testcontainers_config.ryuk_disabled = True
    web = DockerContainer(IMAGE, **getattr(request, "param", {})).with_exposed_ports(PORT)
    with (
        web.with_command("sh -c 'python3 -m http.server; true'"),
        Lab.adopt({"web": web}, out=tmp_path) as lab,
    ):
        assert wait_until(lambda: answers(lab), 60)
        yield lab


def answers(lab: Lab) -> bool:
    with closing(http.client.HTTPConnection(lab.nodes["web"].address(PORT), timeout=30)) as client:
        try:
            client.request("GET", "/")
            return bool(client.getresponse().read())
        except OSError:
            return False


def test_a_request_is_sent_again_during_a_long_poll(lab: Lab) -> None:
    relays = lab.controller.interception
    relays.keep_requests(True)
    relays.set_gate("web", Gate.WRITES)
    relays.begin(["web"])
    with lab.fault("kill@web"):  # both settings must reach the next relay
        pass
    assert wait_until(lambda: answers(lab), 60)
    with relays.recording(everything=True), ThreadPoolExecutor(1) as thread:
        stop = thread.submit(relays.wait_at_gate, "web", 30)
        assert answers(lab)
        (call,) = relays.take_recorded().ordered()
        assert (call.source, call.protocol, call.verb, call.subject) == ("test", Protocol.HTTP, "GET", "/")
        number = relays.resend(call)
        assert relays.wait_for_reply("web", number, 30)
        (copy,) = relays.take_recorded().ordered()
        assert (copy.number, copy.hit, copy.outcome) == (number, Hit("copy", "request"), Outcome.OK)
        with socket.create_connection(split_address(lab.nodes["web"].address(PORT)), 30) as client:
            client.sendall(b"\0\0\0\x10\0\x03\0\0user\0a\0\0Q\0\0\0\x0bCOMMIT\0")
            assert stop.result() == GateStop()
            relays.admit("web")
            assert relays.wait_at_gate("web", 0) is None


@pytest.mark.thorough
def test_an_ignored_sigterm_is_no_graceful_stop(lab: Lab) -> None:
    with pytest.raises(FaultHadNoEffect, match=f"{IGNORED} 1 s of SIGTERM.* is sh;"):
        with lab.fault("kill-on-request:grace=1@test/web"):
            answers(lab)


@pytest.mark.parametrize("lab", [{"init": True}], indirect=True)
@pytest.mark.thorough
def test_an_init_is_named_with_its_child(lab: Lab) -> None:
    assert main_program(lab.controller.driver, "web").endswith("init with its child sh")
