"""The calls of `laila.connect`, and the commands. It also runs on 0.1.0, which lacks some of them."""

from __future__ import annotations

import inspect
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import laila
from laila.maif import create_maif

from .call_contender import Calls
from .works import check

APPLICATION = "bench"
_HAS_PREFIXES = "prefix" in inspect.signature(laila.remember).parameters
_HAS_REPAIRS = hasattr(laila.DistributedAgent, "rerun_task")


def _reversed(value: bytes) -> bytes:
    return value[::-1]


class LailaCalls(Calls):
    """By default, the store and the credential come from the environment."""

    def __init__(self, address: str | None = None, secret: str | None = None) -> None:
        self._cluster: Any = laila.connect(address, secret=secret)

    @cached_property
    def _agent(self) -> Any:
        return self._cluster.agent().start_heartbeat()

    def put(self, name: str, value: bytes) -> None:
        self._cluster.memorize(laila.constant(value, nickname=name)).wait()

    def get(self, name: str) -> Any:
        return self._cluster.remember(name).data

    def reverse(self, name: str) -> None:
        self._cluster.update(name, _reversed)

    def put_many(self, values: Mapping[str, bytes]) -> None:
        entries = [laila.constant(value, nickname=name) for name, value in values.items()]
        self._cluster.memorize(entries).wait()

    def get_many(self, names: Sequence[str]) -> Any:
        return self._cluster.remember(names).data

    def names(self, prefix: str) -> list[str]:
        return [key.nickname for key in self._cluster.keys(prefix=prefix).data]

    def read_prefix(self, prefix: str) -> Any:
        if _HAS_PREFIXES:
            return self._cluster.remember(prefix=prefix).data
        return self._cluster.remember(self._cluster.keys(prefix=prefix).data).data

    def remove_prefix(self, prefix: str) -> Any:
        if _HAS_PREFIXES:
            return self._cluster.forget(prefix=prefix).data
        return self._cluster.forget(self._cluster.keys(prefix=prefix).data).data

    def lock(self, name: str) -> Any:
        return self._cluster.lock(name)

    def watch(self, name: str) -> Iterator[bytes]:
        changes = self._cluster.watch(name)
        next(changes)
        return (entry.data for entry in changes)

    def create_artifact(self, name: str, text: str) -> Any:
        self._cluster.artifacts.create(name, text)
        return self._cluster.artifacts.load(name).texts[0]

    def run_tasks(self, names: Sequence[str], result: str) -> None:
        for name in names:
            check(self._agent.claim_task(name), "a new task could not be claimed")
            self._agent.publish_result(name, {"text": result})

    def require_repairs(self) -> None:
        if not _HAS_REPAIRS:
            raise NotImplementedError

    def load_version(self, name: str, version: int) -> Any:
        return self._cluster.artifacts.load(name, version=version).texts[0]

    async def load_version_async(self, name: str, version: int) -> Any:
        return (await self._cluster.artifacts.load_async(name, version=version)).texts[0]

    def count_versions(self, name: str) -> int:
        return len(self._cluster.artifacts.history(name))

    def revert(self, name: str, version: int) -> Any:
        return self._cluster.artifacts.revert(name, version).sequence

    def artifact_names(self, prefix: str) -> Any:
        return self._cluster.artifacts.names(prefix)

    def rerun_task(self, name: str) -> Any:
        return self._agent.rerun_task(name)

    def remove_task(self, name: str) -> Any:
        return self._agent.remove_task(name)

    def embedded(self, directory: str) -> Calls:
        return LailaCalls(f"./{directory}")

    def issue_credential(self, name: str) -> str:
        if not self._cluster.address.startswith("laila://"):
            raise NotImplementedError
        return self.command("credential", "create", name, "--write", APPLICATION).decode().strip()

    async def put_async(self, name: str, value: bytes) -> None:
        await self._cluster.memorize(laila.constant(value, nickname=name))

    async def get_async(self, name: str) -> Any:
        return (await self._cluster.remember(name)).data

    async def reverse_async(self, name: str) -> None:
        await self._cluster.update_async(name, _reversed)

    async def read_prefix_async(self, prefix: str) -> list[bytes]:
        if _HAS_PREFIXES:
            entries = await self._cluster.remember(prefix=prefix)
        else:
            entries = await self._cluster.remember(await self._cluster.keys(prefix=prefix))
        return [entry.data for entry in entries]

    def lock_async(self, name: str) -> Any:
        return self._cluster.lock(name)

    async def watch_async(self, name: str) -> AsyncIterator[bytes]:
        changes = self._cluster.watch_async(name)
        await anext(changes)
        return (entry.data async for entry in changes)

    async def create_artifact_async(self, name: str, text: str) -> Any:
        artifact = create_maif("benchmark")
        artifact.add_text(text)
        await self._cluster.artifacts.save_async(name, artifact)
        return (await self._cluster.artifacts.load_async(name)).texts[0]

    async def result_async(self, name: str) -> Any:
        return (await self._agent.wait_result_async(name))["result"]["text"]

    def reader(self, name: str) -> str:
        return f"import laila, sys; sys.stdout.buffer.write(laila.connect().remember({name!r}).data)"

    def command(self, *words: str) -> bytes:
        done = subprocess.run([sys.executable, "-m", "laila.cli.main", *words], capture_output=True)
        check(done.returncode == 0, f"laila {words[0]}: {done.stderr.decode()}")
        return done.stdout
