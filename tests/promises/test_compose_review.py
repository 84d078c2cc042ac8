"""What the real files of a compose project show before its copy starts."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import laila
from laila.errors import BadConfig
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import Table
from laila.lab.topology import ComposeSpec
from laila.promises.deployment import compose_review
from laila.promises.inventory import FileReview
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role

SECRET = laila.new_secret()


@pytest.fixture
def table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Table:
    """A project with one node and one application, which the review reads instead of compose's answer."""
    files = {"laila_secret": "secret.txt", "laila_write_credential": "write.txt", "server": "server.txt"}
    table = compose_file.normalized(
        {
            "services": {
                "node1": {
                    "networks": {"peers": None},
                    "secrets": [{"source": "laila_secret"}, {"source": "server"}],
                },
                "app": {"networks": {"peers": None}, "secrets": [{"source": "laila_write_credential"}]},
            },
            "networks": {"peers": {"name": "shop_peers"}},
            "secrets": {name: {"file": str(tmp_path / file)} for name, file in files.items()},
        }
    )
    for file, content in zip(files.values(), (SECRET, credential(SECRET, Role.WRITE), ""), strict=True):
        (tmp_path / file).write_text(content)
    monkeypatch.setattr(compose_file, "read", lambda *arguments: table)
    return table


def review() -> FileReview:
    return compose_review.review(ComposeSpec(("compose.yaml",)), ["node1"], "laila_secret")


@pytest.mark.parametrize(
    ("content", "flaw"),
    [("changeme", "too weak"), ("\n", "it is empty"), (credential(SECRET, Role.WRITE), "it is a credential")],
    ids=["weak", "empty", "credential"],
)
def test_a_secret_that_no_node_accepts(table: Table, tmp_path: Path, content: str, flaw: str) -> None:
    (tmp_path / "secret.txt").write_text(content)
    assert flaw in review().secret_problem


@pytest.mark.parametrize(("file", "service"), [("secret.txt", "node1"), ("write.txt", "app")])
def test_a_service_must_be_able_to_get_its_secrets(
    table: Table, tmp_path: Path, file: str, service: str
) -> None:
    (tmp_path / file).unlink()
    assert re.match(
        f"{service} cannot get the secret .*/{file} does not exist; `laila secret", review().start_problem
    )
    (tmp_path / file).mkdir()  # the engine creates the source of a mount
    assert f"{file} is a directory" in review().start_problem


def test_a_secret_from_a_variable_is_judged_by_its_value(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = {"WEAK": "changeme", "GOOD": SECRET}
    monkeypatch.setattr(compose_file, "variable", lambda files, name: variables.get(name))

    def review_with(variable: str) -> FileReview:
        table["secrets"]["laila_secret"] = {"environment": variable}
        return review()

    assert review_with("GOOD") == FileReview()
    assert "too weak" in review_with("WEAK").secret_problem
    assert "the variable TYPO is not set" in review_with("TYPO").start_problem


@pytest.mark.parametrize(
    ("secret", "role", "is_right"),
    [(SECRET, Role.WRITE, True), (SECRET, Role.READ, False), (laila.new_secret(), Role.WRITE, False)],
    ids=["right", "read-only", "stale"],
)
def test_the_write_credential(table: Table, tmp_path: Path, secret: str, role: Role, is_right: bool) -> None:
    (tmp_path / "write.txt").write_text(credential(secret, role))
    assert (review() == FileReview()) == is_right


@pytest.mark.parametrize(
    ("secret", "options", "problem"),
    [
        (SECRET, {"write": ["shop"]}, ""),
        (
            SECRET,
            {"write": ["blog"]},
            "in the service app, the credential 'mine' may not use laila://node1:7400/cluster/shop",
        ),
        (SECRET, {"write": ["shop"], "expires": 1}, "has expired"),
        (laila.new_secret(), {"write": ["shop"]}, "`laila credential show mine --secret-file "),
    ],
    ids=["right", "another application", "expired", "stale"],
)
def test_a_named_credential(table, tmp_path, secret, options, problem):
    file = tmp_path / "mine.txt"
    file.write_text(credential(secret, NamedCredential.new("mine", "cluster", **options)))
    table["secrets"]["mine"] = {"file": str(file)}
    table["services"]["app"]["secrets"] = [{"source": "mine"}]
    table["services"]["app"]["environment"] = {"LAILA_STORE": "laila://node1:7400/cluster/shop"}
    assert problem in review().application_problem
    assert bool(problem) == bool(review().application_problem)


@pytest.mark.parametrize("name", ["secret.txt", "write.txt"])
def test_a_secret_that_was_saved_on_windows(table, tmp_path, name):
    clean, file = review(), tmp_path / name
    secret = file.read_text()
    file.write_text(f"{secret}\n", "utf-8-sig", newline="\r\n")
    assert review() == clean
    assert compose_file.first_line(str(file)) == secret


def test_an_application_on_another_network(table: Table) -> None:
    table["services"]["app"]["networks"] = {"default": None}
    assert "add peers to its `networks`" in review().application_problem
    table["services"]["node1"]["ports"] = [{"target": 7400}]
    assert (review().application_problem, "app shares no network" in review().distant_application) == (
        "",
        True,
    )


@pytest.mark.parametrize(
    ("address", "is_external", "message"),
    [
        ("node1.shop_peers:7400", False, "write node1 instead"),
        ("postgresql://user:1234@db/shop", True, "add db as a service"),
        ("s3://key:secret@bucket?endpoint=http://minio:9000", True, "add minio as a service"),
        ("postgresql://user:1234@db.example.org/shop", True, ""),
        ("s3://key:secret@bucket?region=eu", True, ""),
        ("app:5432", True, ""),
    ],
)
def test_an_address_on_a_real_network(
    table: Table, tmp_path: Path, address: str, is_external: bool, message: str
) -> None:
    table["networks"]["peers"]["external"] = is_external
    (tmp_path / "server.txt").write_text(address)
    if not message:
        review()
        return
    with pytest.raises(BadConfig, match=message):
        review()


def test_a_credential_that_its_service_cannot_read(table: Table, tmp_path: Path) -> None:
    (tmp_path / "write.txt").chmod(0o600)
    assert review() == FileReview()  # its user is unknown
    table["services"]["app"]["user"] = "54321:54321"
    assert "app runs as user 54321, and cannot read" in review().application_problem


def test_an_address_behind_a_load_balancer_is_left_to_be_dialed(table):
    table["services"]["app"] |= {
        "networks": {"default": None},
        "environment": {"LAILA_STORE": "laila://balancer:7400/cluster/app"},
    }
    assert "shares no network" in review().application_problem
    table["services"]["balancer"] = {"networks": {"default": None, "peers": None}, "environment": {}}
    assert (review().application_problem, review().distant_application) == ("", "")
