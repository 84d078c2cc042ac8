"""The fixtures and hooks of all tests. tests/support/scheduling.py says how they share a machine."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING

import hypothesis
import pytest

from laila.peering.policy import policies
from laila.system import macos
from tests.support import forked
from tests.support.effort import THOROUGH, slow_clients
from tests.support.memory_disk import memory_directory

if TYPE_CHECKING:
    from tests.support.browser import Browser

pytest_plugins = ["tests.support.applications", "tests.support.mounts", "tests.support.scheduling"]
if Path("/proc/self").exists():  # psutil does not work in the imitation of macOS
    pytest_plugins += ["tests.support.leaks", "tests.support.stalls"]
pytest.register_assert_rewrite(
    "tests.entries.prefix_conformance",
    "tests.locks.lock_conformance",
    "tests.locks.served",
    "tests.pools.durable_conformance",
    "tests.pools.pool_conformance",
    "tests.pools.served_conformance",
    "tests.replication.replicated_conformance",
)

# Python collects after 700 new objects. Imports and histories make millions that stay.
gc.set_threshold(20_000)

# The suite runs a hundred trials, many of them in other processes. Tests of the settling time choose their own.
os.environ.setdefault("LAILA_LAB_SETTLE", "0.5")
# On a busy machine any call may be slow, and many tests require that a program writes nothing to stderr.
os.environ.setdefault("LAILA_SLOW_CALL", "1h")
# Its image would need a registry, and the tests remove their containers themselves.
os.environ.setdefault("TESTCONTAINERS_RYUK_DISABLED", "true")
if kubeconfig := os.environ.get("LAILA_TEST_KUBECONFIG"):
    os.environ["KUBECONFIG"] = kubeconfig
# Many runs fail on purpose, and do not belong on the page of the job that runs this suite.
os.environ.pop("GITHUB_STEP_SUMMARY", None)

hypothesis.settings.register_profile(
    "no time limits",
    hypothesis.settings(),
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("no time limits")

_in_fast_test = ContextVar("in_fast_test", default=False)
"""False in other threads, which may belong to the fixtures of a real test."""


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if macos.IS_MACOS:
        macos.raise_file_limit()  # some tests open hundreds of connections
    if config.option.basetemp is None:
        directory = config.option.basetemp = memory_directory("laila-tests-")
        config.add_cleanup(lambda: shutil.rmtree(directory, ignore_errors=True))
    # Let Ctrl-C reach the programs that tests start, which a shell's background jobs (`./tools/test &`) ignore.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # The same for `nohup`. These signals still do nothing here, but programs do not inherit a handler.
    for number in (signal.SIGHUP, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """pytest's own directory, which is in memory, or one on the disk for a test that is marked `disk`."""
    if request.node.get_closest_marker("disk") is None:
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="laila-test-", ignore_cleanup_errors=True) as directory:
        yield Path(directory).resolve()


@pytest.fixture(scope="module", autouse=True)
def rare_polls_for_assertions(request: pytest.FixtureRequest) -> Iterator[None]:
    """Every lab looks for the SDK's output 20 times a second, but only the modules with `USES_SDK` produce any."""
    with pytest.MonkeyPatch.context() as patch:
        if not getattr(request.module, "USES_SDK", False):
            patch.setattr("laila.lab.run.assertions.LOCAL_INTERVAL", 2.0)
        yield


@pytest.fixture(scope="module", autouse=True)
def no_policy_outlives_its_module() -> Iterator[None]:
    """Many calls create a default policy. The stores of whichever module runs next would dial through it."""
    yield
    for policy in policies():
        policy.close()


@pytest.fixture(scope="session", autouse=True)
def patient_after_interrupts() -> Iterator[None]:
    """On a busy machine, even a healthy server may be silent for a second."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("laila.system.runtime.interrupts.PATIENCE", 60.0)
        yield


@pytest.fixture
def browser(window: Browser) -> Iterator[Browser]:
    """An empty, light window."""
    window.errors()
    yield window
    window.open("about:blank")
    window.dark(False)
    window.resize()
    window.errors()


@pytest.fixture(scope="session")
def window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """One browser for all tests, which therefore run on one worker. In CI there must be one."""
    from tests.support.browser import Browser, missing

    if (reason := missing()) is not None:
        if os.environ.get("CI"):
            pytest.fail(reason)
        pytest.skip(reason)
    found = Browser(tmp_path_factory.mktemp("browser"))
    yield found
    found.close()


@pytest.fixture(scope="session")
def firefox_window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    from tests.support.firefox import Firefox, programs

    if (paths := programs()) is None:
        pytest.skip("firefox and geckodriver cannot be installed from conda-forge")
    found = Firefox(tmp_path_factory.mktemp("firefox"), *paths)
    yield found
    found.close()


@pytest.fixture
def firefox(firefox_window: Browser) -> Iterator[Browser]:
    """An empty window of Firefox."""
    yield firefox_window
    firefox_window.open("about:blank")
    firefox_window.resize()


@pytest.fixture(
    params=[
        pytest.param("browser", id="chromium", marks=pytest.mark.xdist_group("browser")),
        pytest.param("firefox", marks=[pytest.mark.xdist_group("firefox"), pytest.mark.thorough]),
    ]
)
def each_browser(request: pytest.FixtureRequest) -> Browser:
    """An empty window of Chromium, and in a thorough run one of Firefox too."""
    found: Browser = request.getfixturevalue(request.param)
    return found


@pytest.fixture(scope="session")
def postgres_for_containers() -> Iterator[str]:
    """The address of a PostgreSQL server on this machine that containers can reach. It needs a running engine."""
    from tests.locks.servers import DurablePostgresServer, running

    (bridge,) = json.loads(subprocess.check_output(["docker", "network", "inspect", "bridge"]))
    gateway = bridge["IPAM"]["Config"][0]["Gateway"]

    class Server(DurablePostgresServer):
        def command(self) -> list[str]:
            (self.folder / "data/pg_hba.conf").write_text("host all all all scram-sha-256\n")
            return [*super().command(), "-c", f"listen_addresses=127.0.0.1,{gateway}"]

    for server in running(Server):
        yield server.url.replace("127.0.0.1", gateway)


@pytest.fixture(scope="session")
def seaweedfs_pool() -> str:
    """The address of a pool on a real S3 server. Its tests belong in the group `seaweedfs`."""
    from tests.pools.seaweedfs import shared_seaweed

    return shared_seaweed().at(pool="cluster")


@pytest.fixture
def paced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients of trials work slowly."""
    slow_clients(monkeypatch.setattr)


@pytest.fixture
def only_collector() -> Iterator[None]:
    """No other copy of the suite runs `laila lab gc` meanwhile, which would take the killed runs of this test."""
    deadline = time.monotonic() + 1200
    with socket.socket(socket.AF_UNIX) as name:
        while True:
            with contextlib.suppress(OSError):
                name.bind("\0laila-test-gc")
                break
            assert time.monotonic() < deadline, "a test of `laila lab gc` in another process does not end"
            time.sleep(0.1)
        yield


def pytest_collection_finish(session: pytest.Session) -> None:
    gc.freeze()  # else every full collection visits all tests and modules
    sys.addaudithook(_refuse_programs)
    if "not real" not in session.config.option.markexpr:
        forked.fork_helpers()
        if forked.Forked is forked.ForkedProcess:
            forked.server()  # before the first module, which would otherwise leak it


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let a fast test start no program, so that a test which lacks its mark cannot slip into the short suite."""
    _in_fast_test.set(not any(map(item.get_closest_marker, ("real", "container", "kubernetes"))))
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown() -> None:
    _in_fast_test.set(False)  # the last test of a module also ends the fixtures of the others


def _refuse_programs(event: str, arguments: tuple[object, ...]) -> None:
    if event in ("subprocess.Popen", forked.AUDIT_EVENT) and _in_fast_test.get():
        raise AssertionError(f"this test starts a program ({str(arguments[1])[:200]}): mark it `real`")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("linux") and os.uname().sysname != "Linux":
        pytest.skip("needs Linux")
    if item.get_closest_marker("kubernetes") and not os.environ.get("LAILA_TEST_KUBECONFIG"):
        pytest.skip("needs a cluster: run ./tools/test --kubernetes")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not any("::" in word for word in config.args):  # else only some tests of a mark are here
        _require_exempted(items)
    if not THOROUGH:
        config.hook.pytest_deselected(items=[item for item in items if _repeats(item)])
        items[:] = [item for item in items if not _repeats(item)]


def _repeats(item: pytest.Item) -> bool:
    """Whether the test is marked `thorough`. `but` lists parts of the names of tests that the mark leaves out."""
    marks = item.iter_markers("thorough")
    return any(not any(part in item.name for part in mark.kwargs.get("but", ())) for mark in marks)


def _require_exempted(items: list[pytest.Item]) -> None:
    """Refuse a part in `but` that matches no test: a test that was renamed would leave the usual suite unnoticed."""
    matched: dict[tuple[str, str], bool] = {}
    for item in items:
        for node, mark in item.iter_markers_with_node("thorough"):
            for part in mark.kwargs.get("but", ()):
                key = node.nodeid.partition("[")[0], part
                matched[key] = matched.get(key, False) or part in item.name
    if unused := [f"{part!r} in {where}" for (where, part), found in matched.items() if not found]:
        raise pytest.UsageError(
            f"no test has this part of its name; correct `thorough(but=…)`: {', '.join(unused)}"
        )
