"""docs/operate/compose.md as an operator follows it: with the commands as written, and with steps that fail."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.compatibility import next_release, previous_release
from tests.compatibility.upgrade_drill import run_drill, under_two_clients
from tests.coordination.storages import new_pool_at
from tests.support import pages
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
IMAGE = f"laila-node:{os.environ.get('LAILA_IMAGE_TAG', 'dev')}"
pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]

ANSWER = "docker compose exec node2 laila remember --nickname answer --pool cluster"
MEMBERS = "docker compose exec node1 laila replicas members"
WITH_STORE = """docker compose exec -T node2 python3 -c '
import os, laila, laila.maif
artifact = laila.maif.create_maif("operator")
artifact.add_text("kept")
with laila.ReplicatedStore(os.environ["LAILA_STORE"]) as store:
    print({})'"""
SAVE = WITH_STORE.format('store.save("plan", artifact)')
LOAD = WITH_STORE.format('store.load("plan").get_content_list()[0]["text"]')
# A real build takes minutes, so tools/image applies the Dockerfile instruction in CHANGE to the tested image.
BUILD = f"""#!/bin/sh -e
container=$(docker create "${{SOURCE_IMAGE:-{IMAGE}}}")
docker commit --change "LABEL test=$COMPOSE_PROJECT_NAME" --change "$CHANGE" "$container" "$LAILA_IMAGE"
docker rm "$container"
"""
BAD_IMAGE = "export CHANGE='ENV LAILA_LIMITS=renamed=1'"
GOOD_IMAGE = "export CHANGE='ENV RELEASE=next'"


class Operator:
    """A bash session in a clone with its own project and image. Like a terminal, it continues after a failure."""

    def __init__(self, directory: Path) -> None:
        self.name = f"laila-test-{uuid.uuid4().hex[:8]}"
        self.upstream = directory / "upstream"
        self.checkout = directory / "checkout"
        self.checkout.mkdir()
        shutil.copytree(
            ROOT / "compose", self.upstream / "compose", ignore=shutil.ignore_patterns("*.txt", ".env")
        )
        (self.upstream / ".venv").symlink_to(sys.prefix)
        (self.upstream / "tools").mkdir()
        for name, text in (("setup", "#!/bin/sh\n"), ("image", BUILD)):
            (self.upstream / "tools" / name).write_text(text)
            (self.upstream / "tools" / name).chmod(0o755)
        (directory / "session").write_text(f"""
            export COMPOSE_PROJECT_NAME={self.name} LAILA_IMAGE={self.name}:dev COMPOSE_PROGRESS=quiet
            export XDG_STATE_HOME=$PWD/state GIT_CONFIG_GLOBAL=/dev/null
            export GIT_{{AUTHOR,COMMITTER}}_{{NAME=test,EMAIL=test@example.org}}""")
        self.run(f"""
            (cd ../upstream && git init && git add --force . && git commit -m first) &&
            git clone ../upstream . && docker tag {IMAGE} "$LAILA_IMAGE" """)

    def run(self, script: str, *, fails: bool = False) -> str:
        """Return the script's stdout, or its stderr if it is expected to fail."""
        resume = "source ../session; trap '{ export -p; declare -f; } >../session' EXIT\n"
        done = subprocess.run(
            ["bash", "-c", resume + script], cwd=self.checkout, capture_output=True, text=True, timeout=900,
            stdin=subprocess.DEVNULL, check=False,
        )  # fmt: skip
        assert bool(done.returncode) == fails, f"{script}\n{done.stdout}{done.stderr}"
        return done.stderr if fails else done.stdout

    def follow(self, section: str, block: int = 0, *, fails: bool = False) -> str:
        texts = [each.text for each in pages.blocks("docs/operate/compose.md") if each.section == section]
        return self.run(texts[block].replace("laila-node:", f"{self.name}:"), fails=fails)

    def prepare(self, file: str) -> None:
        """Do the steps of the first start that precede `up`, for any compose file."""
        steps = pages.commands("compose.md", "First start").partition("docker compose up")[0]
        self.run(steps.replace("replicated", file))

    def containers(self) -> dict[str, str]:
        lines = self.run("docker compose ps --all --format '{{.Service}} {{.ID}}'").splitlines()
        return dict(line.split() for line in lines)

    def replaced_since(self, before: dict[str, str]) -> set[str]:
        return {name for name, _ in before.items() - self.containers().items()}

    def image(self) -> str:
        """Wait until all nodes are healthy, and return the one image that they run."""
        (image,) = self.run(
            "docker compose up -d --no-recreate --wait && docker compose images --quiet"
        ).split()
        return image


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    session = Operator(tmp_path)
    yield session
    session.run(f"""
        unset COMPOSE_FILE
        docker compose --project-name {session.name} down --volumes --remove-orphans --timeout 0
        docker rmi --force {session.name}:{{dev,before}}
        docker images --all --quiet --filter label=test={session.name} | xargs -r docker rmi""")


def prepare_workers(operator: Operator, file: str) -> None:
    operator.prepare(file)
    operator.run(pages.commands("compose.md", "Connect").partition("docker compose")[0])


@pytest.mark.smoke
def test_workers_repeat_a_task_only_after_it_was_cleaned_up(operator: Operator) -> None:
    prepare_workers(operator, "replicated")
    operator.run("export COMPOSE_FILE=$COMPOSE_FILE:compose/workers.yaml")
    worker = json.loads(operator.run("docker compose config --format json"))["services"]["worker"]
    assert not worker["healthcheck"].get("disable"), "Compose 2 would fail `up --wait`"
    operator.run("TASKS=2 docker compose up --scale worker=2 worker")
    clean_up = "docker compose run --rm -T app agents --remove finished"
    assert "finished tasks spared: 2" in operator.run(clean_up)
    operator.run(f"{clean_up} --older-than 0")
    assert operator.run("TASKS=1 docker compose run --rm -T worker").splitlines() == [
        "working on image-0",
        "1 tasks have a result",
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("file", ["replicated", "shared-volume", "stateless"])
def test_eight_workers_finish_although_one_is_killed_and_one_is_stopped(
    operator: Operator, file: str, request: pytest.FixtureRequest
) -> None:
    prepare_workers(operator, file)
    if file == "stateless":
        address = new_pool_at(request.getfixturevalue("postgres_for_containers"))
        operator.run(f"echo '{address}' >compose/server.txt && chmod 644 compose/server.txt")
    elif file == "shared-volume":
        operator.run(
            ".venv/bin/laila secret credential write --secret-file compose/secret.txt >compose/write-credential.txt; "
            "chmod 644 compose/write-credential.txt"
        )
        operator.run("export STORAGE=/mnt/shared/jobs CREDENTIAL=write")
    operator.follow("Run workers")
    for number, command in enumerate(("kill", "stop --timeout 60"), 1):
        worker = f"{operator.name}-worker-{number}"
        wait_until(lambda worker=worker: "working on" in operator.run(f"docker logs {worker}"), timeout=120)
        operator.run(f"docker {command} {worker}")
    output = operator.follow("Run workers", 1)
    assert sorted(map(int, output.splitlines()[:8])) == [0] * 6 + [137, 143], output
    assert output.count("100 tasks have a result\n") == 6


def test_one_scheduler_runs_although_it_is_cut_off_and_its_successor_is_killed(operator: Operator) -> None:
    prepare_workers(operator, "replicated")
    operator.follow("Run a scheduler with a standby")
    copies = [f"{operator.name}-scheduler-{number}" for number in (1, 2)]

    def log() -> list[tuple[str, str, str]]:
        """Return the time, the container and the text of each line, in order of time."""
        lines = []
        for copy in copies:
            for line in operator.run(f"docker logs --timestamps {copy} 2>&1").splitlines():
                moment, _, text = line.partition(" ")
                lines.append((moment, copy, text))
        return sorted(lines)

    def ticks() -> list[tuple[int, str]]:
        return [(int(text.split()[-1]), copy) for _, copy, text in log() if text.startswith("tick")]

    wait_until(ticks, "the first tick", timeout=120)
    first = ticks()[0][1]
    (second,) = set(copies) - {first}
    operator.run(f"docker network disconnect {operator.name}_peers {first}")
    wait_until(lambda: ticks()[-1][1] == second, "the standby's tick")
    operator.run(f"docker network connect {operator.name}_peers {first} && docker kill {second}")
    wait_until(lambda: ticks()[-1][1] == first, "a tick of the restarted copy")

    seen = ticks()  # once, because the active copy goes on ticking
    assert seen == sorted(seen), "a copy ticked after its successor had started"
    stopped = min(moment for moment, copy, text in log() if copy == first and "was stopped" in text)
    assert stopped < min(moment for moment, copy, text in log() if copy == second and text.startswith("tick"))
    assert f"with token {seen[-1][0]}" in operator.follow("Run a scheduler with a standby", 1)


@pytest.mark.thorough(but=["replicated"])
@pytest.mark.parametrize("file", ["replicated", "shared-volume", "stateless"])
def test_a_copy_of_app_publishes_its_port_and_builds_nothing(operator: Operator, file: str) -> None:
    path = operator.checkout / f"compose/{file}.yaml"
    config = yaml.safe_load(path.read_text())
    own = {"entrypoint": ["python3", "-m", "http.server"], "ports": ["127.0.0.1::8000"]}
    config["services"]["web"] = config["services"]["app"] | own
    del config["services"]["web"]["profiles"]
    path.write_text(yaml.safe_dump(config))
    operator.run(f"export COMPOSE_FILE=compose/{file}.yaml; touch compose/{{app,write}}-credential.txt")
    web = json.loads(operator.run("docker compose config --format json"))["services"]["web"]
    assert "build" not in web
    assert not web["healthcheck"].get("disable"), "Compose 2 would fail `up --wait`"
    assert "peers" in web["networks"]
    assert "LAILA_SECRET_FILE" in web["environment"]  # only laila's image sets it
    address = operator.run("docker compose up -d --wait web && docker compose port web 8000").strip()

    def answers() -> bool:
        try:
            with urllib.request.urlopen(f"http://{address}", timeout=60):
                return True
        except OSError:
            return False

    wait_until(answers, "the published port")


@pytest.mark.thorough
@pytest.mark.parametrize("file", ["replicated", "shared-volume"])
def test_a_bad_image_stops_one_node_and_is_rolled_back(operator: Operator, file: str) -> None:
    operator.prepare(file)
    image = operator.image()
    before = operator.containers()
    operator.follow("Upgrade")
    operator.run(BAD_IMAGE)
    for _ in range(2):  # the second attempt must not tag the bad image for the rollback
        operator.follow("Upgrade", 1, fails=True)
        assert operator.replaced_since(before) == {"node1"}
    operator.follow("Roll back")
    assert operator.image() == image


class ComposeDeployment:
    """The runbooks of the page, for the upgrade drill."""

    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._next_image = next_release.build_image()
        prepare_workers(operator, "replicated")
        operator.run(f"docker compose up -d --wait && {GOOD_IMAGE} SOURCE_IMAGE={self._next_image}")
        operator.follow("Upgrade")
        shutil.copy(operator.checkout.parent / "session", operator.checkout.parent / "applications")

    def python(self, *, is_next: bool) -> list[str]:
        script = (
            f"cd {self._operator.checkout} && source ../applications && "
            f"LAILA_IMAGE={self._next_image if is_next else IMAGE} exec docker compose run --rm -T --no-deps "
            '--entrypoint python3 app "$@"'
        )
        return ["bash", "-c", script, "bash"]

    def upgrade(self) -> None:
        self._operator.follow("Upgrade", 1)

    def roll_back(self) -> None:
        self._operator.follow("Roll back")

    def finish(self) -> None:
        self._operator.follow("Finish the upgrade")

    def status(self) -> dict[str, Any]:
        return dict(
            json.loads(self._operator.run("docker compose exec -T node1 laila replicas status --json; true"))
        )


@pytest.mark.thorough
def test_no_call_fails_during_an_upgrade_a_rollback_and_its_finish(
    operator: Operator, tmp_path: Path
) -> None:
    run_drill(ComposeDeployment(operator), tmp_path)


@pytest.mark.thorough
def test_no_call_fails_during_an_upgrade_from_the_previous_release(operator, tmp_path):
    """The deployment begins with that release's image and compose files, and `git pull` brings today's."""
    old_image = previous_release.build_image()
    previous_release.extract(operator.upstream, "compose")
    operator.run(f"""
        git -C ../upstream commit -am previous && git pull && git -C ../upstream revert --no-edit HEAD &&
        docker tag {old_image} "$LAILA_IMAGE" && {GOOD_IMAGE}""")
    operator.follow("First start")
    operator.run("docker compose exec node1 laila secret credential write >compose/write-credential.txt")
    operator.run(SAVE)
    operator.follow("Back up")
    operator.follow("Upgrade")

    def python(image):
        credential = operator.checkout / "compose/write-credential.txt"
        credential.chmod(0o640)
        return [
            *(
                "docker",
                "run",
                "--rm",
                "--interactive",
                "--no-healthcheck",
                f"--network={operator.name}_peers",
            ),
            *(f"--user=10001:{credential.stat().st_gid}", f"--volume={credential}:/credential:ro"),
            *("--env=LAILA_SECRET_FILE=/credential", "--env=LAILA_STATE_DIR=/tmp/state"),
            "--env=LAILA_STORE=laila://node1:7400,node2:7400,node3:7400/cluster/app",
            *("--entrypoint=python3", image),
        ]

    def version():
        return operator.run("docker compose exec -T node1 laila --version")

    def operate():
        old_version = version()
        operator.follow("Upgrade", 1)
        assert version() != old_version
        operator.follow("Roll back")
        assert version() == old_version
        operator.follow("Upgrade", 1)
        operator.follow("Finish the upgrade")

    under_two_clients(operate, python(old_image), python(IMAGE), tmp_path)
    assert (operator.run(ANSWER), operator.run(LOAD)) == ("42\n", "kept\n")
    assert operator.follow("Restore").endswith("42\n"), "the backup of the previous release"
    assert operator.run(LOAD) == "kept\n"


@pytest.mark.thorough
def test_an_upgrade_fails_halfway_and_succeeds_after_a_fix(operator: Operator) -> None:
    operator.follow("First start")
    image = operator.image()
    before = operator.containers()
    path = operator.upstream / "compose/replicated.yaml"
    path.write_text(path.read_text().replace("NAME: node2", "NAME: node2\n      LAILA_LIMITS: renamed=1"))
    operator.run(f"{GOOD_IMAGE}; git -C ../upstream commit -am 'A bad setting'")
    operator.follow("Upgrade")
    operator.follow("Upgrade", 1, fails=True)
    assert operator.replaced_since(before) == {"node1", "node2"}
    operator.follow("Roll back")  # node1 may not stop until node2 is back
    assert operator.image() == image

    operator.run("git -C ../upstream revert --no-edit HEAD")
    operator.follow("Upgrade", 1)
    assert operator.image() != image
    assert operator.run(ANSWER) == "42\n"

    operator.run("docker compose kill")  # the new version fails later, on all nodes
    operator.follow("Roll back", fails=True)
    operator.run("docker compose up -d")
    wait_until(
        lambda: operator.run("docker compose ps --format '{{.Health}}'") == "healthy\n" * 3, timeout=300
    )
    assert operator.image() == image
    assert operator.run(ANSWER) == "42\n"


@pytest.mark.thorough
def test_scale(operator: Operator) -> None:
    operator.follow("First start")
    before = operator.containers()
    operator.follow("Scale")
    assert operator.run(MEMBERS).count("laila://") == 5
    operator.run("docker compose stop node1")
    operator.follow("Scale", 1, fails=True)
    assert len(operator.containers()) == 5
    operator.run("docker compose up -d --wait node1")
    operator.follow("Scale", 1)
    assert operator.containers() == before
    assert operator.run(MEMBERS).count("laila://") == 3
    assert operator.run(ANSWER) == "42\n"


@pytest.mark.thorough
def test_back_up_rotate_and_restore(operator: Operator) -> None:
    secret = operator.checkout / "compose/secret.txt"
    backup = operator.checkout / "laila.backup"
    assert '{"hello": "world"}' in operator.follow("First start")
    first_secret = secret.read_text()
    operator.prepare("replicated")
    assert secret.read_text() == first_secret
    operator.follow("Connect")
    operator.run(SAVE)
    operator.follow("Back up")
    good = backup.read_bytes()
    before = operator.containers()

    backup.write_bytes(good[:-1])
    assert "truncated" in operator.follow("Restore", fails=True)
    backup.write_bytes(good)

    operator.follow("Rotate the secret")
    assert secret.read_text() != first_secret
    assert operator.run(LOAD) == "kept\n"
    app = "docker compose run --rm -T app remember --nickname seven"
    assert operator.run(app) == "7\n"
    assert "--trust" in operator.follow("Restore", fails=True)  # although node1 trusts its own signature
    assert operator.containers() == before

    operator.run("docker compose stop")
    operator.follow("Back up", fails=True)
    assert backup.read_bytes() == good
    rotated = secret.read_text()
    operator.follow("Rotate the secret", fails=True)
    assert secret.read_text() == rotated

    own_service = {"services": {"db": {"image": IMAGE, "volumes": ["db:/db"]}}, "volumes": {"db": {}}}
    (operator.checkout / "own.yaml").write_text(yaml.safe_dump(own_service))
    operator.run("COMPOSE_FILE+=:own.yaml; docker compose run --rm -T db version")
    operator.run("export OLD_SECRET_FILE=$(find state/laila/old-secrets -type f)")
    (signer,) = re.findall(r"signer: (\w+)", operator.follow("Restore", 1))
    operator.run(f"export SIGNER={signer}")
    restored = operator.follow("Restore")
    assert " 0 unchanged" in restored
    assert restored.endswith("\n42\n")
    assert operator.run(LOAD) == "kept\n"
    operator.run(f"docker volume inspect {operator.name}_db")


@pytest.mark.thorough
def test_a_lost_cluster_is_restored_and_moves_to_stateless_nodes(
    operator: Operator, postgres_for_containers: str
) -> None:
    section = "Stateless nodes on PostgreSQL or S3"
    operator.follow("First start")
    larger_than_tmp = (
        'artifact.add_binary(os.urandom(9 << 20)), [store.save(name, artifact.copy()) for name in "abcdefgh"]'
    )
    operator.run(WITH_STORE.format(larger_than_tmp))
    operator.follow("Back up")
    assert (operator.checkout / "laila.backup").stat().st_size > 64 << 20
    operator.run("docker compose down --volumes")
    assert operator.follow("Restore").endswith("\n42\n")
    operator.run("docker compose down --volumes; COMPOSE_FILE=compose/stateless.yaml")
    assert "server.txt" in operator.follow(section, fails=True)
    operator.run(f"echo {postgres_for_containers} >compose/server.txt && chmod 644 compose/server.txt")
    operator.follow(section)
    assert operator.run(ANSWER) == "42\n"
