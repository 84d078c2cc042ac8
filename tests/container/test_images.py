"""All images say what they are; the node's needs no shell, takes any user, and what is in it can be listed.

LAILA_IMAGE_TAG chooses another set of images than `dev`, as it does for tools/image.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.lab.drivers.docker import engine as docker_engine

ROOT = Path(__file__).parents[2]
TAG = os.environ.get("LAILA_IMAGE_TAG", "dev")
NODE = f"laila-node:{TAG}"
NAMES = ("node", "volumes", "sshd", "faults")
PREFIX = "org.opencontainers.image."
MB = 10**6
TMPFS = {"/tmp": "size=16m"}  # noqa: S108  inside the container
pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]


@pytest.fixture(params=NAMES)
def image(request: pytest.FixtureRequest, engine: Any) -> Any:
    name = f"laila-{request.param}:{TAG}"
    why_not = docker_engine.unavailable_reason(name)
    if why_not:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(why_not)
    return engine.images.get(name)


def test_it_says_what_it_is(image: Any, engine: Any) -> None:
    labels = {
        key.removeprefix(PREFIX): value for key, value in image.labels.items() if key.startswith(PREFIX)
    }
    assert all(labels.values()), "none is empty"
    assert labels.keys() >= {"title", "description", "documentation", "base.name"}
    assert labels["licenses"] == "MIT"
    assert labels["version"] == laila.__version__
    assert re.fullmatch(r"[0-9a-f]{40}|unknown", labels["revision"])
    created = datetime.fromisoformat(labels["created"])
    assert created == datetime.fromisoformat(image.attrs["Created"]), "the label and the image's own time"
    assert (ROOT / labels["documentation"]).is_file()
    base = engine.images.get(labels["base.name"])
    if base.attrs["RepoDigests"]:
        assert base.attrs["RepoDigests"][0].endswith(labels["base.digest"])
    assert "@" not in labels.get("source", ""), "no name and no password"


def test_the_size_table_is_roughly_true(image: Any, engine: Any) -> None:
    """images/README.md, by tools/release/image-sizes: what an image adds to its base, within a fifth or 3 MB."""
    name = image.tags[0].partition(":")[0].removeprefix("laila-")
    rows = re.findall(
        r"\| `laila-(\w+)` \|.*\| (\d+) MB \|", (ROOT / "images/README.md").read_text(), re.MULTILINE
    )
    base = engine.images.get(image.labels[f"{PREFIX}base.name"])
    own = (image.attrs["Size"] - base.attrs["Size"]) / MB
    assert own == pytest.approx(int(dict(rows)[name]), rel=0.2, abs=3)


@contextmanager
def node(engine: Any, tmp_path: Path, **options: Any) -> Iterator[Any]:
    """One node on a read-only root, without any right, with its secret as a file that everybody may read."""
    secret = tmp_path / "secret"
    if not secret.exists():
        secret.write_text(laila.new_secret())
        secret.chmod(0o444)
    mounts = {str(secret): {"bind": "/run/secrets/laila_secret", "mode": "ro"}, **options.pop("volumes", {})}
    container = engine.containers.run(
        NODE,
        healthcheck={"interval": 10**9},  # nanoseconds
        detach=True,
        read_only=options.pop("read_only", True),
        cap_drop=["ALL"],
        security_opt=["no-new-privileges"],
        network_mode="none",
        volumes=mounts,
        labels={"laila.test": "images"},
        **options,
    )
    try:
        yield container
    finally:
        container.remove(force=True)


def wait_until_healthy(container: Any, seconds: float = 90) -> None:
    """By the engine's own verdict, which is that of the image's HEALTHCHECK."""
    end = time.monotonic() + seconds
    while True:
        container.reload()
        if container.attrs["State"]["Health"]["Status"] == "healthy":
            return
        assert container.status == "running", container.logs().decode()
        assert time.monotonic() < end, container.attrs["State"]["Health"]
        time.sleep(0.2)


def test_its_settings(engine: Any) -> None:
    config = engine.images.get(NODE).attrs["Config"]
    assert config["User"].split(":")[0] == "10001"
    assert (config["Entrypoint"], config["Cmd"]) == (["laila"], ["node"])
    assert config["Healthcheck"]["Test"] == ["CMD", "laila", "health"]
    assert config.get("StopSignal") == "SIGTERM"
    assert "org.opencontainers.image.title" in config["Labels"]


def test_nothing_to_build_with_is_left(engine: Any) -> None:
    program = (
        "import importlib.util, shutil; print("
        "[m for m in ('pip', 'ensurepip', 'setuptools', 'wheel') if importlib.util.find_spec(m)],"
        "[p for p in ('gcc', 'cc', 'make', 'pip', 'pip3', 'curl', 'git') if shutil.which(p)])"
    )
    output = engine.containers.run(
        NODE, entrypoint=["/opt/laila/bin/python", "-c", program], remove=True, network_mode="none"
    )
    assert output.decode().split() == ["[]", "[]"]


@pytest.mark.parametrize("image", ["node", "volumes"])
@pytest.mark.thorough(but=["node"])
def test_nothing_is_compiled_at_a_start(engine: Any, image: str, request: pytest.FixtureRequest) -> None:
    """The root is read-only: without valid bytecode it is compiled at every start of every program in the container."""
    told = engine.containers.run(
        NODE if image == "node" else request.getfixturevalue("volumes_image"),
        entrypoint=["/opt/laila/bin/python", "-v", "-c", "import laila.cli.main, laila.node.daemon"],
        remove=True,
        network_mode="none",
        read_only=True,
        stderr=True,
    ).decode()
    assert "code object from '/opt/laila/" in told
    assert [
        line
        for line in told.splitlines()
        if re.match(r"# (code object from .*\.py$|bytecode is stale)", line)
    ] == []


def test_a_node_of_any_user_needs_no_shell_and_stops_cleanly(engine: Any, tmp_path: Path) -> None:
    no_shell = {os.devnull: {"bind": "/bin/sh", "mode": "ro"}}
    tmpfs = TMPFS | {"/var/lib/laila": "mode=1777"}
    in_memory = {"LAILA_POOLS": "alpha=memory"}
    with node(
        engine, tmp_path, user="4242:0", volumes=no_shell, tmpfs=tmpfs, environment=in_memory
    ) as container:
        wait_until_healthy(container)
        assert container.exec_run(["sh", "-c", "true"]).exit_code in (126, 127), "there was a shell"
        container.stop(timeout=60)
        assert container.wait()["StatusCode"] == 0


@pytest.mark.thorough
def test_any_user_keeps_its_state_in_a_named_volume(engine: Any, tmp_path: Path) -> None:
    """As OpenShift runs it: a user that the image does not know, in group 0, on a read-only root.

    The next container with the same volume is the same node.
    """
    volume = engine.volumes.create(labels={"laila.test": "images"})
    try:
        identities = []
        for _ in range(2):
            with node(
                engine,
                tmp_path,
                user="4242:0",
                volumes={volume.name: {"bind": "/var/lib/laila", "mode": "rw"}},
                environment={"LAILA_POOLS": "kept=sqlite:/var/lib/laila/kept.sqlite"},
                tmpfs=TMPFS,
            ) as container:
                wait_until_healthy(container)
                status = container.exec_run(["laila", "status", "--json"])
                assert status.exit_code == 0, status.output
                identities.append(json.loads(status.output)["id"])
                assert (
                    container.exec_run(["stat", "-c", "%u:%g", "/var/lib/laila/identity.key"]).output
                    == b"4242:0\n"
                )
        assert len(set(identities)) == 1
    finally:
        volume.remove(force=True)


def test_a_volume_that_may_not_be_written_is_one_sentence(engine: Any, tmp_path: Path) -> None:
    """A user outside group 0 cannot keep state: the node ends at once and names the place."""
    with node(engine, tmp_path, user="4242:4242", tmpfs=TMPFS) as container:
        assert container.wait(timeout=60)["StatusCode"] == 2
        log = container.logs().decode().strip()
        assert "/var/lib/laila" in log
        assert len(log.splitlines()) == 1, log


@pytest.mark.parametrize(
    "options",
    [
        {"tmpfs": {"/var/lib/laila": "mode=1777"}},
        {"tmpfs": {"/var/lib/laila": "mode=1777"}, "init": True},
        {"environment": {"LAILA_STATE_DIR": "/dev/shm/state"}},  # noqa: S108  inside the container
        {"read_only": False, "environment": {"LAILA_POOLS": "kept=sqlite:/dev/shm/kept"}},
        {"read_only": False, "environment": {"LAILA_REPLICAS": "store=/dev/shm/replica"}},
        {"read_only": False, "environment": {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}},
    ],
)
def test_no_pool_is_kept_where_a_restart_erases_it(engine, tmp_path, options):
    with node(engine, tmp_path, **options) as container:
        assert container.wait(timeout=60)["StatusCode"] == 2
        assert "is erased when this container or machine restarts" in container.logs().decode()


def test_the_default_pool_in_the_layer_of_a_container_survives_its_restart(engine, tmp_path):
    with node(engine, tmp_path, read_only=False) as container:
        wait_until_healthy(container)
        assert container.exec_run("laila memorize 41 --nickname kept").exit_code == 0
        container.restart(timeout=0)
        wait_until_healthy(container)
        assert container.exec_run("laila remember --nickname kept").output.split() == [b"41"]


LOCK = "lock job --locks /mnt/shared/locks -- true"


@pytest.mark.parametrize(
    "options",
    [
        {"command": LOCK},
        {"command": LOCK, "init": True},
        {"entrypoint": ["sh", "-c", f"true && laila {LOCK} || exit 2"]},
        {"command": LOCK.replace("/mnt/shared", "/tmp"), "tmpfs": TMPFS},  # noqa: S108  inside the container
        {"command": LOCK.replace("/mnt/shared", "/dev/shm")},  # noqa: S108
    ],
)
def test_a_lock_that_no_other_container_sees_is_refused(engine, tmp_path, options):
    with node(engine, tmp_path, read_only=False, **options) as container:
        assert container.wait(timeout=60)["StatusCode"] == 2
        assert "every copy would get the lock" in container.logs().decode()


def test_a_lock_on_a_volume_is_granted(engine, tmp_path):
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared").chmod(0o777)
    volume = {str(tmp_path / "shared"): {"bind": "/mnt/shared"}}
    with node(engine, tmp_path, command=LOCK, volumes=volume) as container:
        assert container.wait(timeout=60)["StatusCode"] == 0, container.logs()


@pytest.mark.thorough
def test_its_contents_can_be_listed(engine: Any) -> None:
    """The SBOM lists the Python packages of the image with their versions, and its Debian packages."""
    done = subprocess.run(
        [str(ROOT / "tools/release/sbom"), NODE],
        capture_output=True,
        text=True,
        timeout=180,
        stdin=subprocess.DEVNULL,
    )
    assert done.returncode == 0, done.stderr
    listed = json.loads(done.stdout)
    assert (listed["bomFormat"], listed["specVersion"]) == ("CycloneDX", "1.6")
    assert listed["metadata"]["component"]["version"] == laila.__version__
    program = "import importlib.metadata as m, json; print(json.dumps({d.name: d.version for d in m.distributions()}))"
    output = engine.containers.run(
        NODE, ["-c", program], entrypoint="/opt/laila/bin/python", remove=True, network_mode="none"
    )
    installed = json.loads(output)
    assert installed.keys() >= {"cryptography", "msgpack", "laila-kit"}
    # Pairs, because tzdata is both a Python package and a Debian package.
    assert {(part["name"], part["version"]) for part in listed["components"]} >= installed.items()
    packages = {part["name"] for part in listed["components"] if part.get("purl", "").startswith("pkg:deb/")}
    assert packages >= {"base-files", "tzdata"}


@pytest.mark.thorough
def test_a_scan_says_what_it_could_not_ask(engine: Any) -> None:
    """Nothing found, something found, or what was not scanned: never silence."""
    done = subprocess.run(
        [str(ROOT / "tools/release/scan"), NODE],
        capture_output=True,
        text=True,
        timeout=500,
        stdin=subprocess.DEVNULL,
    )
    beginning = {0: "nothing found", 1: "FOUND: ", 3: "not scanned: "}
    assert done.returncode in beginning, done.stderr
    assert done.stdout.startswith(beginning[done.returncode])
