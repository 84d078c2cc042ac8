"""A user in the group docker who is not root has only the wheel, a directory, and a base image."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from laila.finder.campaign.saved_schedules import SavedSchedules
from laila.lab.drivers.compose.builds import REPOSITORY
from laila.lab.drivers.docker.images import ImageBuilder
from laila.promises.images import NODE
from tests.compatibility import previous_release
from tests.support import pages
from tests.support.pages import ROOT
from tests.support.wheels import build_wheel, install

pytestmark = pytest.mark.container
NOBODY = 65534
PRELUDE = """
import time, pytest, test_app

class Client(test_app.Client):
    def invoke(self, op):
        time.sleep(0.1)  # at their usual speed, the clients and nodes take both processors
        return super().invoke(op)
"""
OWN_SERVICE = """
import pytest

@pytest.mark.lab("lab.toml")
def test_it_is_a_node(nodes):
    assert nodes["app"].state == "running"
"""


@dataclass
class User:
    home: Path
    tag: str
    base: str
    engine: Any

    def run(self, script: str, folder: str = ".", *, code: int = 0) -> subprocess.CompletedProcess[str]:
        """Run shell commands in a folder of the home directory, which they must leave with this exit code."""
        inherited = re.compile(r"PATH|PIP_.*|.*_PROXY|SSL_CERT_FILE|LAILA_LAB_SETTLE", re.IGNORECASE)
        environment = {name: value for name, value in os.environ.items() if inherited.fullmatch(name)}
        environment |= {
            "HOME": str(self.home),
            "PATH": f"{self.home}/venv/bin:{os.environ['PATH']}",
            "COMPOSE_PROJECT_NAME": self.tag,
            "DOCKER_HOST": self.engine.endpoint.host,
            "LAILA_IMAGE_TAG": self.tag,
            "PYTHON_IMAGE": self.base,
        }
        if "LAILA_BASE_IMAGE" in os.environ:  # its name may be one that the lab does not look for
            environment["LAILA_BASE_IMAGE"] = self.base
        docker_group = Path(self.engine.endpoint.socket).stat().st_gid
        identity = {} if os.geteuid() else {"user": NOBODY, "group": NOBODY, "extra_groups": [docker_group]}
        argv = ["bash", "-ec", f"mkdir -p {folder}; cd {folder}\n{script}"]
        result = subprocess.run(
            argv, cwd=self.home, env=environment, capture_output=True, text=True, timeout=900, **identity
        )
        assert result.returncode == code, result.stdout + result.stderr
        return result


@pytest.fixture(scope="module")
def user(engine: Any, base_image: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[User]:
    """The engine has no image with this user's tag."""
    tag = f"test-{uuid.uuid4().hex[:8]}"
    with tempfile.TemporaryDirectory(prefix="laila-user-") as directory:  # pytest's own are closed to others
        home = Path(directory)
        install(build_wheel(tmp_path_factory.mktemp("wheel")), home / "venv", "lab")
        for file in (ROOT / "docs/examples/keyvalue").glob("[!.]*.*"):
            shutil.copy(file, home)
        if os.geteuid() == 0:
            subprocess.run(["chown", "-hR", f"{NOBODY}:{NOBODY}", home], check=True, timeout=300)
        yield User(home, tag, base_image, engine)
    built = [name for image in engine.images.list(name=f"{REPOSITORY}:{tag}-*") for name in image.tags]
    for name in (*built, f"laila-faults:{tag}", f"laila-node:{tag}"):
        if engine.images.list(name=name):
            engine.images.remove(name, force=True)


def test_the_readmes_test_passes_as_a_campaign(user: User) -> None:
    """A campaign includes the trial as it is written, and a trial has each of its faults however short it is."""
    (block,) = (block for block in pages.blocks("README.md") if block.section == "Test your own system")
    test = block.text.replace("time=20", "time=1")
    (user.home / "test_readme.py").write_text(PRELUDE + test)
    compose = user.home / "compose.yaml"  # each health check costs 0.1 s of processor time
    compose.write_text(compose.read_text().replace("interval: 2s", "interval: 5s"))
    # Saved schedules are tried whatever the budget, so the search does not depend on this machine's speed.
    saved = SavedSchedules(user.home / "lab-runs", "keyvalue-register")
    saved.add("drop-request@east/leader")
    (user.home / "lab-runs").chmod(0o777)
    saved.path.chmod(0o644)
    options = "--lab-campaign=0.001 --lab-allow-incomplete --lab-evidence=all"
    result = user.run(f"pytest --assert=plain test_readme.py {options}")
    assert result.stderr.count(f"building the image laila-faults:{user.tag}") == 1
    (report,) = user.home.glob("lab-runs/*campaign*/result.json")
    kinds = {re.split("[:@]", fault["spec"])[0] for fault in json.loads(report.read_bytes())["faults"]}
    assert kinds == {"partition", "pause", "drop-request"}, result.stdout


@pytest.mark.long
def test_a_new_project_is_green_and_with_the_readmes_line_broken_red(user: User) -> None:
    """Both projects run at once, so two workers of xdist also miss the node's image at the same time."""
    user.run(
        "laila init green; laila init red; chmod -R o-rwx green/*.*", "new"
    )  # as in a clone under umask 027
    assert len(list(user.home.glob("new/green/laila-cluster/*.whl"))) == 1, "the CI job installs it"
    readme = (user.home / "new/red/README.md").read_text()
    bad, good = re.findall(r"add the line `(.*?)` after `(.*?)`", readme)[0]
    service = user.home / "new/red/tickets.py"
    service.write_text(service.read_text().replace(good, f"{good}\n{bad}"))

    result = user.run("pytest -n 2 --assert=plain --import-mode=importlib -rA", "new", code=1)
    assert "PASSED green/test_tickets.py" in result.stdout, result.stdout
    assert "FAILED red/test_tickets.py" in result.stdout
    assert re.search(r"ticket \d+ was sold twice", result.stdout)
    assert len(re.findall("^E ", result.stdout, re.MULTILINE)) <= 8, result.stdout
    built = replace(NODE, name=f"laila-node:{user.tag}")
    assert ImageBuilder(user.engine).is_current(built), "the wheel has the same files as the checkout"

    result = user.run("DOCKER_HOST=unix:///no/engine pytest --assert=plain", "new/green", code=1)
    assert re.search(
        r"^cannot start the lab: no container engine answers .*; start one$", result.stdout, re.M
    )


@pytest.mark.thorough
def test_the_tutorial(user: User) -> None:
    def follow(section: str) -> str:
        blocks = [one for one in pages.blocks("docs/test/first-test.md") if one.section == section]
        script = ""
        for block in (one for one in blocks if one.mark == "run by"):
            if block.language == "python":
                script += f"cat >test_pause.py <<'PYTHON'\n{block.text}PYTHON\n"
            else:
                script += block.text.replace("# exit code 1", "&& exit 1")
        return user.run(script, "tutorial").stdout

    assert "pytest test_tickets.py" in follow("Start a project")
    assert "1 passed" in follow("Run the test")
    assert "was sold twice" in follow("Break the service")
    assert "1 passed" in follow("Write a test of your own")
    assert follow("Check the cluster").count(" OK ") == 3
    try:
        assert follow("Deploy").splitlines()[-1] == "1"
        user.run("docker compose up --detach --wait; laila secret rotate --compose", "tutorial")
        assert follow("Deploy").splitlines()[-1] == "2", "the service has followed the rotation"
    finally:
        user.run("docker compose down --volumes --rmi local", "tutorial")


@pytest.mark.thorough
def test_laila_beside_a_compose_file_of_the_user(user: User) -> None:
    """The test also passes in a clone, which has no secret."""
    own = {"services": {"app": {"image": user.base, "command": ["python3", "-m", "http.server"]}}}
    user.run(f"echo '{json.dumps(own)}' >docker-compose.yml; laila init; rm laila-cluster/*.txt", "existing")
    assert "1 passed" in user.run("pytest", "existing").stdout
    (user.home / "existing/test_app.py").write_text(OWN_SERVICE)
    user.run("pytest test_app.py", "existing")


@pytest.mark.thorough
def test_a_project_of_the_previous_release_passes_after_the_steps_of_the_changelog(user):
    paths = "laila", "compose", "images", "k8s", "pyproject.toml", "README.md", "LICENSE"
    previous = previous_release.extract(user.home / "previous", *paths)
    user.run(f"PYTHONPATH={previous} python -m laila.cli.main init", "old")
    assert "laila_write_credential" in (user.home / "old/compose.yaml").read_text(), (
        "as that release wrote it"
    )
    assert "1 passed" in user.run("laila init; pytest", "old").stdout
