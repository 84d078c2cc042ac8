"""A reader that does not trust a signer says which of the cases it is, and what to do."""

from __future__ import annotations

from pathlib import Path

import pytest

import laila
from laila.errors import BadConfig, UntrustedSigner
from laila.stores.shared import SharedArtifactStore
from laila.trust.identity import Identity

CASES = {
    "nobody has a secret": ("", "", "neither its signer nor this program has the secret"),
    "the writer has none": ("", "one", "signed without the cluster's secret: give its writer the secret"),
    "the reader has none": ("one", "", "belongs to a cluster, and this program does not have its secret"),
    "they have two": ("one", "another", "and this program use different secrets: give both the same one"),
}


@pytest.mark.parametrize("case", CASES)
def test_which_case_it_is(case: str, shared: Path, tmp_path: Path) -> None:
    writes, reads, advice = CASES[case]
    secrets = {"": None, "one": laila.new_secret(), "another": laila.new_secret()}
    with SharedArtifactStore(
        shared, tmp_path / "a", identity=Identity.ephemeral(), secret=secrets[writes]
    ) as store:
        store.create("doc", "text")
    with (
        SharedArtifactStore(
            shared, tmp_path / "b", identity=Identity.ephemeral(), secret=secrets[reads]
        ) as store,
        pytest.raises(UntrustedSigner, match=advice),
    ):
        store.load("doc")


def test_a_secret_that_cannot_be_read_is_an_error(
    shared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path))
    with pytest.raises(BadConfig, match=f"the secret in {tmp_path} cannot be read: Is a directory"):
        SharedArtifactStore(shared)
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "missing"))
    with pytest.raises(BadConfig, match="missing cannot be read: No such file"):
        SharedArtifactStore(shared)
    # Images name one in any case.
    monkeypatch.setattr("laila.trust.keyring.CONTAINER_SECRET", Path("/run/secrets/laila_secret_of_no_one"))
    monkeypatch.setenv("LAILA_SECRET_FILE", "/run/secrets/laila_secret_of_no_one")
    SharedArtifactStore(shared).close()
