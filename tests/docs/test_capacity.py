"""The program in capacity.md gives the same output on replicas, PostgreSQL, Valkey and S3."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.locks.servers import DurablePostgresServer, RedisServer, running
from tests.pools.s3_server import shared_server
from tests.support import pages
from tests.support.forked import Forked


class ValkeyServer(RedisServer):
    """Valkey if it is installed, and otherwise Redis, from which it was forked."""

    @classmethod
    def program(cls) -> str | None:
        return shutil.which("valkey-server") or super().program()


SERVERS = {"postgres": DurablePostgresServer, "valkey": ValkeyServer}


@pytest.mark.real
@pytest.mark.parametrize(
    "kind", ["replicated", *SERVERS, pytest.param("s3", marks=pytest.mark.xdist_group("s3"))]
)
@pytest.mark.thorough(but=["replic"])
def test_the_same_program_runs_on_each_pool(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LAILA_STATE_DIR", str(tmp_path / "state"))
    blocks = pages.blocks("docs/library/capacity.md")
    (program,) = (block.text for block in blocks if block.section == "The same program on a server")
    with contextlib.ExitStack() as stack:
        addresses = [tmp_path / name for name in "abc"]
        if kind in SERVERS:
            addresses = [stack.enter_context(contextlib.contextmanager(running)(SERVERS[kind])).url]
        elif kind == "s3":
            addresses = [shared_server().url.replace("some/prefix", tmp_path.name)]
        for run in (1, 2):
            child = Forked(
                [sys.executable, "-c", program, kind, *addresses], stdout=subprocess.PIPE, text=True
            )
            stack.callback(child.kill)
            assert child.communicate(timeout=120)[0] == f"run {run}; the first weights average 1.0\n"
            assert child.returncode == 0
