"""The rounds of `laila secret rotate`, interrupted at every write. tests/node/test_node_rotation.py has real nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from laila.cli.secret import rotation
from laila.cli.secret.deployments import LocalDeployment, LocalSecretFile, run_tool
from laila.cli.secret.report import SecretReport, fingerprints
from laila.errors import BadConfig, DeadlineExceeded, Unreachable
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from laila.trust.secret import new_secret, read_secrets

OLD = new_secret()
READ_ONLY = {"volume_errors": {"/shared": "read-only"}}


class InstantNodes(LocalDeployment):
    """Each node is just a file, which it loads at once."""

    overrides: SecretReport | None = None

    def report(self, node: str) -> SecretReport:
        held = read_secrets(Path(node))
        empty = dict.fromkeys(("reasons", "error", "stores", "behind", "unreachable"), ())
        loaded = {
            "files": [node],
            "secrets": len(held),
            "fingerprints": fingerprints(held),
            "certified": True,
            "volume_errors": {},
        }
        return {**empty, **loaded, **(self.overrides or {})}


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    monkeypatch.setattr(rotation, "POLL_INTERVAL", 0)
    for name in "ab":
        (tmp_path / name).write_text(OLD)
    return [tmp_path / "a", tmp_path / "b"]


def rotate(
    files: list[Path],
    overrides: SecretReport | None = None,
    *,
    force: bool = False,
    warn: Callable[[str], None] = pytest.fail,
) -> dict[str, Any]:
    nodes = InstantNodes(list(map(str, files)))
    nodes.overrides = overrides
    credentials = list(map(LocalSecretFile, sorted(files[0].parent.glob("*-credential"))))
    return rotation.SecretRotation(
        nodes, credentials, files[0].with_name("old"), 0, 0, force, lambda line: None, warn
    ).run()


@pytest.mark.parametrize("writes", range(1, 6))
def test_it_resumes_with_the_same_new_secret(
    files: list[Path], monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    write, written = LocalSecretFile.write, []

    def interrupted(self: LocalSecretFile, secrets: Sequence[str]) -> None:
        write(self, secrets)
        one, other = map(read_secrets, files)
        assert {one[0], other[0]} <= set(one) & set(other), "the nodes accept each other"
        written.append(secrets)
        if len(written) == writes:
            raise KeyboardInterrupt

    monkeypatch.setattr(LocalSecretFile, "write", interrupted)
    inode = files[0].stat().st_ino
    with pytest.raises(KeyboardInterrupt):
        rotate(files)
    rotate(files)
    assert list(map(read_secrets, files)) == [[written[0][1]]] * 2
    assert files[0].stat().st_ino == inode, "a bind mount follows"


@pytest.mark.parametrize("writes", range(1, 12))
def test_credentials_follow_after_any_interruption(
    files: list[Path], monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    held = {role: files[0].with_name(f"{role.name}-credential") for role in (Role.READ, Role.WRITE)}
    for role, file in held.items():
        file.write_text(credential(OLD, role))
    write, written = LocalSecretFile.write, []

    def interrupted(self: LocalSecretFile, secrets: Sequence[str]) -> None:
        write(self, secrets)
        written.append(secrets)
        if len(written) == writes:
            raise KeyboardInterrupt

    monkeypatch.setattr(LocalSecretFile, "write", interrupted)
    with pytest.raises(KeyboardInterrupt):
        rotate(files)
    rotate(files)
    new = written[0][1]
    assert list(map(read_secrets, files)) == [[new]] * 2
    assert [read_secrets(file) for file in held.values()] == [[credential(new, role)] for role in held]


def test_the_credential_of_another_cluster_is_not_replaced(files: list[Path]) -> None:
    files[0].with_name("other-credential").write_text(credential(new_secret(), Role.READ))
    with pytest.raises(BadConfig, match="other-credential is not derived"):
        rotate(files)
    assert files[0].read_text() == OLD


@pytest.mark.parametrize(
    ("overrides", "force", "reason"),
    [
        ({"fingerprints": fingerprints([OLD])}, True, "has not loaded"),
        ({"certified": False}, True, "is certifying"),
        ({"behind": ["app"]}, False, "app, connected to"),
        ({"unreachable": ["n3:7400"]}, False, "cannot reach its peer"),
        (
            READ_ONLY,
            False,
            "cannot certify a volume.* UNREADABLE .*`laila secret renew --store /shared --also-accept /",
        ),
    ],
)
def test_no_round_ends_without_evidence(
    files: list[Path], overrides: SecretReport, force: bool, reason: str
) -> None:
    with pytest.raises(DeadlineExceeded, match=reason):
        rotate(files, overrides, force=force)
    assert read_secrets(files[0])[0] == OLD


def go_down(monkeypatch: pytest.MonkeyPatch, file: Path, *, after: int = 0, with_host: bool = False) -> None:
    """Let the node of this file stop after so many reports. `with_host`, its file cannot be read either."""
    report = InstantNodes.report
    read = LocalSecretFile.read
    asked = []

    def failing_report(self: InstantNodes, node: str) -> SecretReport:
        if node == str(file):
            asked.append(node)
            if len(asked) > after:
                raise Unreachable("it is down")
        return report(self, node)

    def failing_read(self: LocalSecretFile) -> Sequence[str]:
        if with_host and self.path == file and len(asked) > after:
            raise Unreachable("no route to host")
        return read(self)

    monkeypatch.setattr(InstantNodes, "report", failing_report)
    monkeypatch.setattr(InstantNodes, "copy_of", lambda self, node, files: LocalSecretFile(Path(node)))
    monkeypatch.setattr(LocalSecretFile, "read", failing_read)


@pytest.mark.parametrize("with_host", [False, True])
@pytest.mark.parametrize("after", range(3))
def test_force_continues_without_a_node_that_is_down(
    files: list[Path], monkeypatch: pytest.MonkeyPatch, after: int, with_host: bool
) -> None:
    go_down(monkeypatch, files[1], after=after, with_host=with_host)
    result = rotate(files, force=True)
    (new,) = read_secrets(files[0])
    assert new != OLD
    assert (result["nodes"], result["down"]) == ([str(files[0])], [str(files[1])])
    assert result["written"] == [str(file) for file in files if read_secrets(file) == [new]]
    assert len(result["written"]) == (1 if with_host else 2)


def test_a_node_that_missed_a_rotation_does_not_prevent_the_next(
    files: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    files[0].write_text(leaked := rotation.successor(OLD))
    go_down(monkeypatch, files[1])
    rotate(files, force=True)
    assert leaked not in read_secrets(files[0])


def test_skipping_a_node_needs_force_a_majority_and_the_old_secret(
    files: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    go_down(monkeypatch, files[1])
    with pytest.raises(Unreachable, match="without --force every node"):
        rotate(files)
    store = {"store": "s", "number": 1, "member": "a", "members": {"a": "laila://a", "b": "laila://b"}}
    for overrides in ({"stores": [store]}, {"reasons": ["no quorum"]}):
        with pytest.raises(Unreachable, match="only a minority"):
            rotate(files, overrides, force=True)
    files[0].with_name("old").symlink_to("/dev/null")
    with pytest.raises(BadConfig, match="needs a file in --save-old"):
        rotate(files, force=True)
    assert list(map(read_secrets, files)) == [[OLD]] * 2


def test_force_warns_before_it_makes_a_volume_unreadable(files: list[Path]) -> None:
    warnings = []
    result = rotate(
        files, READ_ONLY, force=True, warn=lambda text: warnings.append((text, read_secrets(files[0])[0]))
    )
    assert result["repair"] == f"laila secret renew --store /shared --also-accept {result['old_secret_file']}"
    ((text, secret_in_use),) = warnings
    assert result["repair"] in text
    assert secret_in_use == OLD


def test_force_skips_no_volume_if_the_old_secret_is_discarded(files: list[Path]) -> None:
    files[0].with_name("old").symlink_to("/dev/null")
    with pytest.raises(DeadlineExceeded, match="needs a file in --save-old"):
        rotate(files, READ_ONLY, force=True)
    assert read_secrets(files[0])[0] == OLD


def test_a_volume_that_fails_in_the_last_round_needs_a_repair(files: list[Path]) -> None:
    new = rotation.successor(OLD)
    files[0].write_text(new)
    files[1].write_text(f"{new}\n{OLD}")
    with pytest.raises(DeadlineExceeded, match=r"the secret was rotated, but .*secret renew --store /shared"):
        rotate(files, READ_ONLY)


def test_what_it_cannot_rotate_stays_unchanged(files: list[Path]) -> None:
    with pytest.raises(BadConfig, match="LoadCredential"):
        rotate(files, {"files": ["/run/credentials/laila.service/secret"]})
    with pytest.raises(BadConfig, match="does not use the secret in"):
        rotate(files, {"fingerprints": ["another"]})
    files[1].write_text(f"{OLD}\n{new_secret()}")
    with pytest.raises(BadConfig, match="not those of one rotation"):
        rotate(files)
    assert files[0].read_text() == OLD


def test_the_old_secret_is_not_saved_in_a_file_that_is_rewritten(files: list[Path]) -> None:
    files[0].with_name("old").symlink_to(files[1])
    with pytest.raises(BadConfig, match="the rotation rewrites"):
        rotate(files)
    assert list(map(read_secrets, files)) == [[OLD]] * 2


@pytest.mark.real
def test_a_tool_that_echoes_the_secret_does_not_reveal_it() -> None:
    with pytest.raises(Unreachable, match=r"^bad \[secret\]$"):
        run_tool("sh", "-c", "cat >&2; exit 1", stdin=f"bad {OLD}", hide=[OLD])
