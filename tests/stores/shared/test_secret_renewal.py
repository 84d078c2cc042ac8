"""A shared store and agents on a volume outlive the change of their cluster's secret."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from laila.agents import DistributedAgent
from laila.artifacts import TrustSet
from laila.errors import UntrustedSigner
from laila.stores.shared.certificate_file import CertificateFile, renew
from laila.stores.shared.store import SharedArtifactStore
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.support import forked

OLD, NEW = new_secret(), new_secret()


def store(tmp_path: Path, secret: str, identity_name: str) -> SharedArtifactStore:
    """As another program on another node opens it: with a key and a cache of its own."""
    return SharedArtifactStore(
        tmp_path / "shared", tmp_path / identity_name, identity=Identity.ephemeral(), secret=secret
    )


def secret(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return laila("secret", *arguments, **environment)


def laila(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("LAILA_")}
    argv = [sys.executable, "-m", "laila.cli.main", *arguments]
    return forked.run(argv, env={**kept, **environment}, text=True, timeout=60)


def files(tmp_path: Path) -> dict[str, str]:
    """The files of both secrets."""
    for name, text in (("old", OLD), ("new", NEW)):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    return {"LAILA_SECRET_FILE": str(tmp_path / "new"), "LAILA_ALSO_ACCEPT": str(tmp_path / "old")}


@pytest.mark.real
def test_what_is_on_a_volume_is_trusted_under_the_new_secret_after_it_was_renewed(tmp_path: Path) -> None:
    with store(tmp_path, OLD, "before") as before:
        before.create("report", "the first")
        before.create("other", "something")
        before.remove("other")
    with store(tmp_path, NEW, "reader") as reader:
        with pytest.raises(UntrustedSigner):
            reader.load("report")
        output = secret("renew", "--store", str(tmp_path / "shared"), "--json", **files(tmp_path))
        assert output.returncode == 0, output.stderr
        assert json.loads(output.stdout) == {
            "directory": str(tmp_path / "shared"), "files": 2, "untrusted": 0, "signers": 1
        }  # fmt: skip
        assert reader.load("report").get_content_list()[0]["text"] == "the first", "it was open before"
        seen = laila(
            "artifact", "verify", str(tmp_path / "shared/report.maif"), "--secret-file", str(tmp_path / "new")
        )
        assert seen.returncode == 0, seen.stdout
        reader.create("report", "the second")
        reader.create("other", "again")
    with store(tmp_path, OLD, "late") as late, pytest.raises(UntrustedSigner):
        late.load("report")


@pytest.mark.real
def test_the_command_that_the_error_names_repairs_the_stores_of_a_volume(tmp_path: Path) -> None:
    with store(tmp_path, OLD, "before") as before:
        before.create("report", "text")
    with store(tmp_path, NEW, "reader") as reader:
        with pytest.raises(UntrustedSigner, match="laila secret renew .* --store /"):
            reader.load("report")
        assert secret("renew", "--store", str(tmp_path), **files(tmp_path)).returncode == 0
        reader.load("report")


def test_a_renewal_with_the_wrong_old_secret_does_not_prevent_the_repair(tmp_path: Path) -> None:
    with store(tmp_path, first := new_secret(), "before") as before:
        before.create("report", "text")
    renew(tmp_path / "shared", [OLD, first])
    assert renew(tmp_path / "shared", [NEW, new_secret()]).untrusted == 1
    renew(tmp_path / "shared", [NEW, OLD])
    with store(tmp_path, NEW, "reader") as reader:
        reader.load("report")


def test_agents_and_results_are_trusted_under_the_new_secret_after_they_were_renewed(tmp_path: Path) -> None:
    def agent(name: str, secret: str) -> DistributedAgent:
        return DistributedAgent(
            name, tmp_path / "agents", secret=secret, identity=Identity.ephemeral(), expiry=3600
        )

    with agent("worker", OLD) as worker:
        worker.register()
        worker.publish_result("task", {"is": "done"})
        renewed = renew(tmp_path / "agents", [NEW, OLD])
        assert renewed.signers == 1
        with agent("reader", NEW) as reader:
            reader.register()
            assert {one["agent_id"]: one["status"] for one in reader.agents()} == {
                "worker": "active", "reader": "active"
            }  # fmt: skip
            found: dict[str, Any] | None = reader.get_result("task")
            assert found is not None
            assert found["result"] == {"is": "done"}


def test_untrusted_signers_are_not_certified_and_old_certificates_are_dropped(tmp_path: Path) -> None:
    with store(tmp_path, OLD, "before") as before:
        before.create("ours", "ours")
    with store(tmp_path / "elsewhere", new_secret(), "stranger") as stranger:
        Path(stranger.create("theirs", "not ours")).rename(tmp_path / "shared" / "theirs.maif")
    renewed = renew(tmp_path / "shared", [NEW, OLD])
    assert (renewed.files, renewed.untrusted, renewed.signers) == (1, 1, 1)
    assert "1 signers of 1 artifacts are certified" in str(renewed)
    certificates = CertificateFile(tmp_path / "shared")
    assert len(certificates.read()) == 2
    third = new_secret()
    assert renew(tmp_path / "shared", [third, NEW]).signers == 1
    assert len(certificates.read()) == 2, "the one of the first secret went"
    with store(tmp_path, third, "after") as after:
        assert after.load("ours").get_content_list()[0]["text"] == "ours"
        with pytest.raises(UntrustedSigner):
            after.load("theirs")


@pytest.mark.parametrize("data", [b"", b"rubbish", b"x" * 960, b"\0" * 97])
def test_a_damaged_certificate_file_certifies_nobody(tmp_path: Path, data: bytes) -> None:
    with store(tmp_path, OLD, "before") as before:
        before.create("ours", "ours")
    (tmp_path / "shared" / ".laila").mkdir(exist_ok=True)
    (tmp_path / "shared" / ".laila" / "vouchers").write_bytes(data)
    with store(tmp_path, NEW, "after") as after, pytest.raises(UntrustedSigner):
        after.load("ours")
    assert renew(tmp_path / "shared", [NEW, OLD]).signers == 1
    with store(tmp_path, NEW, "later") as later:
        later.load("ours")


def test_a_trust_set_of_ones_own_stays_what_it_is(tmp_path: Path) -> None:
    class Nobody(TrustSet):
        def trusts(self, public_key: bytes, certificate: bytes | None = None) -> str | None:
            return None

    with store(tmp_path, OLD, "before") as before:
        before.create("ours", "ours")
    with (
        SharedArtifactStore(tmp_path / "shared", tmp_path / "n", trust=Nobody(secret=OLD)) as careful,
        pytest.raises(UntrustedSigner),
    ):
        careful.load("ours")


@pytest.mark.real
@pytest.mark.parametrize(
    ("arguments", "named", "sentence"),
    [
        (["/nowhere"], True, "/nowhere is not a directory"),
        (["."], False, "with --secret-file or LAILA_SECRET_FILE"),
        ([".", "--also-accept", "/no/old"], True, "/no/old cannot be read"),
    ],
)
def test_a_mistake_is_one_sentence(tmp_path: Path, arguments: list[str], named: bool, sentence: str) -> None:
    output = secret("renew", "--store", *arguments, **(files(tmp_path) if named else {}))
    assert output.returncode == 2
    assert sentence in output.stderr
    assert len(output.stderr.splitlines()) == 1


@pytest.mark.real
def test_one_secret_alone_renews_nothing(tmp_path: Path) -> None:
    output = secret("renew", "--store", str(tmp_path), LAILA_SECRET_FILE=files(tmp_path)["LAILA_SECRET_FILE"])
    assert output.returncode == 2
    assert "pass the old one with --also-accept" in output.stderr
