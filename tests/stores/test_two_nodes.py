"""Whatever a store accepts, its cluster can read, and it accepts nothing that erases an acknowledged write."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import laila
from laila.artifacts import TrustSet
from laila.errors import AlreadyPublished, ArtifactError, BadConfig, MixedReplicas, UntrustedSigner
from laila.maif import load_maif
from laila.trust.identity import Identity
from tests.stores.machines import Site, artifact_with

SEEDS = Path(__file__).parents[1] / "seeds"
shared_only = pytest.mark.parametrize("site", ["shared"], indirect=True)
replicated_only = pytest.mark.parametrize("site", ["replicated"], indirect=True)


@pytest.mark.parametrize("classes", ["the seed's", "laila's"])
def test_the_program_of_the_seed_on_two_nodes(site: Site, classes: str) -> None:
    file = "shared_store.py" if site.kind == "shared" else "replication.py"
    definition, usage = (SEEDS / file).read_text().split("# Usage")
    if classes == "laila's":
        definition += "\nfrom laila import ReplicatedStore, SharedArtifactStore\n"
    program = definition + usage
    places = {"/mnt/shared/maif": "a", "/data/primary": "a", "/data/backup1": "b", "/data/backup2": "c"}
    for path, directory in (places | {"/tmp/maif_cache": "../cache"}).items():
        program = program.replace(path, str(site.volume / directory))
    for machine in ("one", "two", "one"):
        with site.machine(machine):
            variables = {}
            exec(program, variables)  # noqa: S102  # the program under test
            if classes == "laila's":
                variables["store"].close()
    with site.store_on("three") as store:
        (name,) = store.names()
        store.add(name, "more")
    assert site.texts(name) == [*variables["artifact"].texts, "more"]


@shared_only
@pytest.mark.parametrize("classes", ["the seed's", "laila's"])
def test_the_agents_of_the_seed_on_two_nodes(site: Site, classes: str) -> None:
    definition, _ = (SEEDS / "multi_node.py").read_text().split("# Usage")
    variables = {"DistributedAgent": laila.DistributedAgent}
    if classes == "the seed's":
        exec(definition, variables)  # noqa: S102  # the program under test
    for machine in ("one", "two"):
        with site.machine(machine):
            agent = variables["DistributedAgent"](machine, str(site.volume))
            agent.register()
            agent.publish_result(f"task-{machine}", {"by": machine})
    assert sorted(other["agent_id"] for other in agent.get_active_agents()) == ["one", "two"]
    with site.machine("three"), laila.DistributedAgent("three", site.volume) as reader:
        assert (
            agent.get_result("task-one")["result"] == reader.get_result("task-one")["result"] == {"by": "one"}
        )


@pytest.mark.parametrize("source", ["store", "file", "local copy"])
@pytest.mark.parametrize("meanwhile", ["added", "replaced", "removed"])
def test_a_stale_plain_file_is_refused(site: Site, source: str, meanwhile: str) -> None:
    with site.machine("seed"):
        site.save_plainly(artifact_with("first"))
    with site.store_on("one") as store:
        stale = store.load("plan") if source == "store" else load_maif(site.file())
        stale.add_text("tick")
        if source == "local copy":
            stale = load_maif(stale.save(site.root / "copy.maif"))
        for _ in range(2 * (meanwhile == "replaced")):
            store.save("plan", store.load("plan").copy())
        if meanwhile == "removed":
            store.remove("plan")
            store.save("plan", artifact_with("first"))
        store.add("plan", "tick")
        acknowledged = store.version("plan")
        with pytest.raises(AlreadyPublished):
            store.save("plan", stale)
        assert store.version("plan") == acknowledged


def test_a_removed_plain_file_does_not_come_back(site: Site) -> None:
    with site.machine("seed"):
        site.save_plainly(artifact_with("first"))
    with site.store_on("one") as store:
        stale = store.load("plan")
        store.remove("plan")
        with pytest.raises(AlreadyPublished, match="removed since"):
            store.save("plan", stale)
        store.save("another name", stale)


def test_a_local_file_can_be_published_again_and_again(site: Site) -> None:
    with site.machine("seed"):
        site.save_plainly(artifact_with("first"))
    with site.store_on("one") as store:
        for _ in range(2):
            local = artifact_with("first")
            for text in ("second", "third"):
                store.save("plan", load_maif(local.save(site.root / "local.maif")))
                local.add_text(text)
    assert site.texts() == ["first", "second"]


@pytest.mark.parametrize("later", [[], ["three"]])
def test_a_local_copy_inside_an_edit(site: Site, later: list[str]) -> None:
    """The copy has the store's key, but no certificate, because only the store was given the secret."""
    with site.machine("one", None), site.open(secret=site.secret("first")) as store:
        store.save("plan", artifact_with("one"))
        with store.edit("plan") as plan:
            plan.add_text("two")
            plan.save(site.root / "copy.maif")
            for text in later:
                plan.add_text(text)
    assert site.texts() == ["one", "two", *later]


@shared_only
@pytest.mark.parametrize("start", ["loaded", "new"])
def test_each_save_in_a_locked_block_is_a_version_for_all(site: Site, start: str) -> None:
    """So a writer may die before its block ends."""
    with (
        site.machine("one", None),
        site.open(identity=Identity.ephemeral(), secret=site.secret("first")) as store,
    ):
        store.create("plan", "one")
        with store.locked_artifact("plan", "w") as path:
            plan = load_maif(path) if start == "loaded" else artifact_with("one")
            for sequence in (2, 3):
                plan.add_text(str(sequence))
                plan.save(path, sign=True)
                assert load_maif(path).verify(TrustSet(secret=site.secret("first")))
                assert load_maif(path).sequence == sequence
    assert site.texts() == ["one", "2", "3"]
    assert list(site.volume.glob("a/.*.tmp")) == []


@shared_only
@pytest.mark.parametrize("write", ["save", "copy", "rubbish"])
def test_a_locked_block_cannot_erase_an_addition(site: Site, write: str) -> None:
    with site.store_on("one") as store:
        store.create("plan", "one")
        stale = store.load("plan")
        stale.add_text("late")
        store.add("plan", "two")
        with pytest.raises((AlreadyPublished, ArtifactError)), store.locked_artifact("plan", "w") as path:
            if write == "save":
                stale.save(path)
            elif write == "copy":
                shutil.copy(stale.save(site.root / "stale.maif"), path)
            else:
                Path(path).write_text("rubbish")
    assert site.texts() == ["one", "two"]


@shared_only
def test_the_creator_of_an_artifact_can_be_stale_too(site: Site) -> None:
    plan = artifact_with("one")
    with site.store_on("one") as store:
        with store.locked_artifact("plan", "w") as path:
            plan.save(path)
        store.remove("plan")
        store.create("plan", "two")
        with pytest.raises(AlreadyPublished), store.locked_artifact("plan", "w") as path:
            plan.save(path)


def test_a_removed_version_does_not_come_back_from_its_file(site: Site) -> None:
    with site.store_on("one") as store:
        store.save("plan", artifact_with("one"))
        stale = load_maif(site.file())
        store.remove("plan")
        with pytest.raises(AlreadyPublished):
            store.save("plan", stale)


def test_a_plain_save_does_not_ignore_a_secret_that_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "missing"))
    with pytest.raises(BadConfig, match="missing"):
        artifact_with("one").save(tmp_path / "plan.maif")
    assert not (tmp_path / "plan.maif").exists()
    monkeypatch.delenv("LAILA_SECRET_FILE")
    assert load_maif(artifact_with("one").save(tmp_path / "plan.maif")).verify()


@replicated_only
def test_files_wait_for_a_program_that_trusts_them(site: Site) -> None:
    with site.machine("seed"):
        site.save_plainly(artifact_with("old"))
    with site.store_on("one", "second") as store:
        assert store.names() == []
    shutil.copytree(site.directories[0], site.volume / "a copy")
    assert site.renew("first", "second") != 0, "the copy is reported, and the store is renewed"
    assert site.texts(secret="second") == ["old"]


@shared_only
def test_a_node_with_another_secret_cannot_take_an_artifact_over(site: Site) -> None:
    with site.store_on("one") as store:
        store.create("plan", "one")
    with (
        site.store_on("two", "other") as store,
        pytest.raises(UntrustedSigner),
        store.locked_artifact("plan", "w"),
    ):
        pass


@replicated_only
@pytest.mark.parametrize(
    ("old", "new", "adopted"),
    [("abc", "bc", ["old", "new"]), ("ac", "c", ["old", "new"])],
)
def test_the_majority_of_plain_files_wins(
    site: Site, old: str, new: str, adopted: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    plan = artifact_with()
    with site.machine("seed"):
        for text, directories in (("old", old), ("new", new)):
            plan.add_text(text)
            for directory in directories:
                plan.save(site.volume / directory / "plan.maif")
    assert site.texts() == adopted
    assert "different files for 'plan'" in caplog.text
    (loser,) = map(load_maif, site.volume.glob("a/.laila/quarantine/plan.*"))
    with site.store_on("one") as store:
        store.save("plan", loser.copy())  # as the warning advises
    assert site.texts() == loser.texts != adopted


@replicated_only
def test_a_newer_plain_file_is_not_outvoted(site: Site) -> None:
    with site.machine("seed"):
        site.save_plainly(artifact_with("old"))
        artifact_with("new").save(site.file())
    with pytest.raises(MixedReplicas, match=r"a/plan\.maif is newer"):
        site.texts()
    for directory in site.directories[1:]:
        (directory / "plan.maif").unlink()
    assert site.texts() == ["new"]


@replicated_only
def test_files_from_before_the_secret_are_adopted_for_the_whole_cluster(site: Site) -> None:
    with site.machine("one", None):
        site.save_plainly(artifact_with("old"))
    with site.store_on("one"):
        assert site.texts() == ["old"]


def test_plain_files_beside_another_store_survive_a_rotation(site: Site) -> None:
    with site.machine("one"), laila.SharedArtifactStore(site.volume) as another:
        another.create("another", "text")
        site.save_plainly(artifact_with("old"))
        assert site.renew("first", "second") == 0
    assert site.texts(secret="second") == ["old"]


@replicated_only
def test_a_shared_store_becomes_a_replica_after_a_rotation(site: Site) -> None:
    with site.machine("one"), laila.SharedArtifactStore(site.directories[0]) as store:
        store.create("plan", "old")
        assert site.renew("first", "second") == 0
    with site.store_on("two", "second"):
        assert site.texts(secret="second") == ["old"]


def test_a_stale_plain_file_is_recognized_after_many_others(site: Site) -> None:
    with site.store_on("one") as store:
        files = [artifact_with("plain").save(site.root / f"{number}.maif") for number in range(36)]
        for file in files:
            store.save("plan", load_maif(file))
        store.add("plan", "acknowledged")
    with site.store_on("two") as store:
        for file in files:
            with pytest.raises(AlreadyPublished):
                store.save("plan", load_maif(file))


def test_a_node_with_another_secret_cannot_add_a_name(site: Site) -> None:
    with site.store_on("one") as store:
        store.save("plan", artifact_with("one"))
    with site.store_on("two", "other") as store, pytest.raises(UntrustedSigner, match="different secrets"):
        store.save("notes", artifact_with("two"))
