"""laila on a system that is like macOS (like_macos/), as a user who is not root."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

from laila.lab.drivers.docker import engine, fault_agents
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from laila.lab.drivers.process_id import ProcessId
from laila.lab.topology.image_recipe import TAG
from laila.promises.builtin_topologies import replicated
from tests.support.effort import amount

pytestmark = [pytest.mark.real, pytest.mark.linux]
ROOT = Path(__file__).parents[2]
LIKE_MACOS = Path(__file__).parent / "like_macos"
NOBODY = 65534


@dataclass
class Mac:
    """A user's home on that system."""

    home: Path
    user: dict[str, Any] = field(default_factory=dict)
    """The arguments of `subprocess.run` that choose the user."""

    def python(self, *words: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "LAILA_IMAGE_TAG": TAG,
            "TMPDIR": str(self.home),
            "PYTHONPATH": str(LIKE_MACOS),
            "LAILA_TEST_IGNORES_CASE": str(self.home),
            "HYPOTHESIS_STORAGE_DIRECTORY": str(self.home / "hypothesis"),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "OPENBLAS_NUM_THREADS": "1",
        }
        options = {"env": environment, "cwd": cwd or self.home, "timeout": 1800, **self.user}
        return subprocess.run([sys.executable, *words], capture_output=True, text=True, **options)

    def pytest(self, *words: str) -> None:
        done = self.python("-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", *words, cwd=ROOT)
        assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]

    def lab(self, *words: str) -> Any:
        done = self.python("-m", "laila.cli.main", "lab", *words, "--json")
        assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-8000:]
        return json.loads(done.stdout)


@pytest.fixture
def mac() -> Iterator[Mac]:
    """Root becomes another user, if that user can read Python and this checkout."""
    with tempfile.TemporaryDirectory(prefix="laila-mac-") as home:
        machine = Mac(Path(home))
        if os.geteuid() == 0:
            user = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
            probe = [sys.executable, "-c", f"import msgpack; open({__file__!r})"]
            with contextlib.suppress(PermissionError, subprocess.CalledProcessError):
                subprocess.run(probe, check=True, capture_output=True, timeout=60, **user)
                os.chown(home, NOBODY, NOBODY)
                machine.user = user
        yield machine


@pytest.fixture
def desktop(mac: Mac) -> Mac:
    """The same with an engine where Docker Desktop has it: a socket in the home, named by a docker context."""
    socket = EngineEndpoint.current().socket
    if why := engine.unavailable_reason(replicated().image, fault_agents.IMAGE) or (
        not socket and "no local engine"
    ):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(why)
    docker = mac.home / ".docker"
    meta = docker / "contexts/meta" / hashlib.sha256(b"desktop-linux").hexdigest()
    meta.mkdir(parents=True)
    (docker / "docker.sock").symlink_to(socket)
    (docker / "config.json").write_text('{"currentContext": "desktop-linux"}')
    context = {"Name": "desktop-linux", "Endpoints": {"docker": {"Host": f"unix://{docker}/docker.sock"}}}
    (meta / "meta.json").write_text(json.dumps(context))
    if mac.user:
        mac.user["extra_groups"] = [Path(socket).stat().st_gid]
    return mac


def test_the_system_lacks_what_macos_lacks(mac: Mac) -> None:
    program = """
import os, pathlib, select, selectors, socket
print(os.path.exists("/proc/self"), hasattr(select, "epoll"), selectors.DefaultSelector.__name__)
for attempt in (pathlib.Path("/proc/meminfo").read_text, lambda: socket.create_connection(("172.17.0.2", 80))):
    try:
        attempt()
    except OSError as error:
        print(error.strerror)
pathlib.Path.home().joinpath("a").write_text("one file")
print(pathlib.Path.home().joinpath("A").read_text())
"""
    output = mac.python("-c", program).stdout.splitlines()
    assert output == ["False False PollSelector", "No such file or directory", "No route to host", "one file"]


def test_gc_on_this_machine_leaves_the_labs_of_that_system_alone(mac: Mac) -> None:
    """Other tests run `laila lab gc` on the same engine meanwhile. It cannot see that such a controller lives."""
    program = (
        "import os; from laila.lab.drivers.process_id import ProcessId; print(ProcessId.of(os.getpid()))"
    )
    controller = ProcessId.from_text(mac.python("-c", program).stdout.strip())
    assert controller is not None
    assert not controller.here


def test_links_pools_a_node_commands_and_stores_work(mac: Mac) -> None:
    mac.pytest("tests/platforms/macos_checks.py")


def paths_in_the_workflow_for_macos() -> list[str]:
    job = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())["jobs"]["macos"]
    return job["steps"][-1]["run"].removeprefix("python -m pytest").split()


@pytest.mark.thorough
@pytest.mark.long
@pytest.mark.parametrize("path", paths_in_the_workflow_for_macos())
def test_the_tests_of_the_workflow_for_macos_pass(mac: Mac, path: str) -> None:
    mac.pytest(path, "-k", "not trio")  # it takes epoll by `sys.platform`, which the imitation leaves alone


@pytest.mark.container
@pytest.mark.alone
@pytest.mark.thorough
def test_the_lab_checks_containers_and_names_the_faults_that_it_cannot_make(desktop: Mac) -> None:
    found = {(one["about"], one["what"]): one for one in desktop.lab("doctor")["findings"]}
    lacking = {what for (about, what), one in found.items() if about == "docker" and not one["fine"]}
    lacking -= {
        "rollout",
        "evict",
        "delete-pod",
        "drain",
        "scale",
        "lose-volume",
        "node-pool-upgrade",
        "kill-holder",
    }  # these need pods, or a shared volume
    page = (
        (ROOT / "docs/reference/platforms.md")
        .read_text()
        .partition("| not possible |")[2]
        .partition("\n\n")[0]
    )
    assert lacking == set(re.findall(r"`([a-z-]+)`", page))
    assert "needs Linux" in found["driver", "process"]["detail"]

    trial = ("--nodes", "2", "--workloads", "sessions", "--faults", "isolate", "--duration", "1")
    result = desktop.lab("check", "replicated", "--driver", "docker", *amount(trial, ()))
    assert (result["verdict"], result["left_behind"]) == ("ok", [])
    others = [step["key"] for step in result["steps"] if step["state"] != "ok"]
    assert others == amount([], ["coverage"])


def test_the_import_says_what_to_do_on_windows() -> None:
    program = "import os; del os.uname; import laila"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert "ImportError: laila needs Linux or macOS; on Windows, install it in WSL 2" in done.stderr


def test_the_scripts_say_that_they_need_linux(tmp_path: Path) -> None:
    (tmp_path / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (tmp_path / "uname").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(
        [ROOT / "tools/lab", "--help"], env=environment, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, "docs/reference/platforms.md" in done.stderr) == (3, True)
