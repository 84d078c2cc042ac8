"""A user without a home directory can do all that needs none, and is told what to set for the rest."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from laila import ReplicatedStore, SharedArtifactStore
from laila.artifacts import create_maif, default_identity
from laila.errors import BadConfig, StorageError
from laila.lab.drivers import run_registry
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.drivers.ssh import connection
from laila.lab.remote import supervisor
from laila.locks import connect
from laila.locks.kubernetes_gateway import KubernetesAddress
from laila.node import settings
from laila.pools import FilesystemPool, SqlitePool
from laila.system.files import mounts
from laila.trust.identity import Identity
from tests.support.homeless import lose_home

HOST = SimpleNamespace(known_hosts="", key="~/key")
REFUSED: dict[str, tuple[Callable[[], object], str]] = {
    "identity": (default_identity, "set LAILA_STATE_DIR"),
    "cache": (lambda: SharedArtifactStore("shared"), "XDG_CACHE_HOME"),
    "replica": (lambda: ReplicatedStore(["~/replica"], identity=Identity.ephemeral()), "without ~"),
    "setting": (lambda: settings.path("~/state", Path()), "without ~"),
    "lab": (run_registry.home, "set LAILA_LAB_HOME"),
    "known-hosts": (lambda: connection.known_hosts(HOST), "known_hosts without ~"),
    "ssh-key": (lambda: connection._login_keys(HOST, list), "without ~"),
    "kubeconfig": (lambda: KubernetesAddress("default", "", "other").file, "set KUBECONFIG"),
}


@pytest.fixture(autouse=True)
def homeless(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    lose_home(monkeypatch)


@pytest.mark.parametrize("name", REFUSED)
def test_the_error_says_what_to_set(name: str) -> None:
    call, advice = REFUSED[name]
    with pytest.raises(BadConfig, match=f"no home directory; .*{advice}"):
        call()


def test_pools_locks_and_replicas_need_no_home(tmp_path: Path) -> None:
    FilesystemPool(tmp_path / "pool").close()
    SqlitePool(tmp_path / "sqlite" / "pool.db").close()
    with connect(str(tmp_path / "locks")) as service, service.lock("a") as hold:
        hold.check()
    with ReplicatedStore([tmp_path / "replica"], identity=Identity.ephemeral()) as store:
        store.save("a", create_maif("writer"))
        assert store.names() == ["a"]


def test_a_volume_of_fstab_is_still_required(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "fstab").write_text(f"/dev/none {tmp_path}/disk ext4 defaults 0 0\n")
    monkeypatch.setattr(mounts, "FSTAB", tmp_path / "fstab")
    with pytest.raises(StorageError, match="is not mounted"):
        mounts.require_mounted(tmp_path / "disk")


def test_engines_and_clusters_are_found_without_a_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("DOCKER_HOST", "DOCKER_CONTEXT"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    assert EngineEndpoint.current().context == ""
    assert KubernetesAddress("default", "", "").file == ""
    assert Cluster.paths(SimpleNamespace(kubeconfig="~/config")) == f"{tmp_path}/~/config"


def test_a_host_needs_a_home_only_for_a_folder_in_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    served: list[Path] = []
    monkeypatch.setenv(supervisor.RUN, "run")
    monkeypatch.setattr(supervisor, "Host", Path)
    monkeypatch.setattr(supervisor, "serve", served.append)
    supervisor.main(["serve", "/data"])
    with pytest.raises(SystemExit, match="no home directory"):
        supervisor.main(["serve", ""])
    monkeypatch.setenv("HOME", "/home/one")
    for folder in ("", "labs", "~/labs"):
        supervisor.main(["serve", folder])
    assert [str(root).removesuffix(f"/{supervisor.FOLDER}/run") for root in served] == [
        "/data", "/home/one", "/home/one/labs", "/home/one/labs",
    ]  # fmt: skip
