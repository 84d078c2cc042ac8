"""The allowances for macOS change nothing on Linux."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import laila
from laila.maif import create_maif
from laila.system.line_channel import LocalProgram
from tests.peering.support import SECRET

pytestmark = pytest.mark.linux


def test_a_link_to_the_file_of_another_spelling_is_damage_and_is_repaired(tmp_path: Path) -> None:
    with laila.ReplicatedStore([tmp_path / name for name in "abc"], secret=SECRET) as store:
        for name in ("model", "Model"):
            store.save(name, create_maif(name))
    (tmp_path / "a/Model.maif").unlink()
    (tmp_path / "a/Model.maif").hardlink_to(tmp_path / "a/model.maif")
    with laila.ReplicatedStore([tmp_path / name for name in "abc"], secret=SECRET) as store:
        store.admin.scrub()
    assert (tmp_path / "a/Model.maif").read_bytes() == (tmp_path / "b/Model.maif").read_bytes()


@pytest.mark.real
def test_a_program_that_may_not_be_killed_is_an_error_and_not_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    program = LocalProgram(["/bin/sleep", "600"], {})
    with program.process:
        try:
            with monkeypatch.context() as patch:
                patch.setattr(os, "killpg", refuse)
                patch.setattr(program.process, "wait", lambda *_: pytest.fail("it waits for ever"))
                with pytest.raises(PermissionError):
                    program.end()
        finally:
            program.end()
