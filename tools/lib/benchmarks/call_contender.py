"""What the group `calls` asks of a contender. A method that it does not override is a call that it lacks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager


class Calls:
    """One client. Every write is durable when it returns, and every read sees all earlier writes."""

    def put(self, name: str, value: bytes) -> None:
        raise NotImplementedError

    def get(self, name: str) -> bytes:
        raise NotImplementedError

    def reverse(self, name: str) -> None:
        """Reverse a value, without losing the write of another client."""
        raise NotImplementedError

    def put_many(self, values: Mapping[str, bytes]) -> None:
        raise NotImplementedError

    def get_many(self, names: Sequence[str]) -> list[bytes]:
        raise NotImplementedError

    def names(self, prefix: str) -> list[str]:
        raise NotImplementedError

    def read_prefix(self, prefix: str) -> list[bytes]:
        """Return the values in the order of their names."""
        raise NotImplementedError

    def remove_prefix(self, prefix: str) -> int:
        """Return how many values there were."""
        raise NotImplementedError

    def lock(self, name: str) -> AbstractContextManager[object]:
        raise NotImplementedError

    def watch(self, name: str) -> Iterator[bytes]:
        """Return the values that are written to an existing name from now on."""
        raise NotImplementedError

    def create_artifact(self, name: str, text: str) -> str:
        """Store a signed text, and return it as it is loaded."""
        raise NotImplementedError

    def run_tasks(self, names: Sequence[str], result: str) -> None:
        """Claim the tasks one after the other, and publish this result for each."""
        raise NotImplementedError

    def require_repairs(self) -> None:
        """Raise NotImplementedError unless it has the calls from here to `embedded`, and the commands on them."""
        raise NotImplementedError

    def load_version(self, name: str, version: int) -> str:
        raise NotImplementedError

    async def load_version_async(self, name: str, version: int) -> str:
        raise NotImplementedError

    def count_versions(self, name: str) -> int:
        raise NotImplementedError

    def revert(self, name: str, version: int) -> int:
        """Return the number of the new version."""
        raise NotImplementedError

    def artifact_names(self, prefix: str) -> list[str]:
        raise NotImplementedError

    def rerun_task(self, name: str) -> bool:
        raise NotImplementedError

    def remove_task(self, name: str) -> bool:
        raise NotImplementedError

    def embedded(self, directory: str) -> Calls:
        """Return a client of a new store in a directory."""
        raise NotImplementedError

    def issue_credential(self, name: str) -> str:
        """Create a credential that may write the contender's application, and return it."""
        raise NotImplementedError

    async def put_async(self, name: str, value: bytes) -> None:
        raise NotImplementedError

    async def get_async(self, name: str) -> bytes:
        raise NotImplementedError

    async def reverse_async(self, name: str) -> None:
        raise NotImplementedError

    async def read_prefix_async(self, prefix: str) -> list[bytes]:
        raise NotImplementedError

    def lock_async(self, name: str) -> AbstractAsyncContextManager[object]:
        raise NotImplementedError

    async def watch_async(self, name: str) -> AsyncIterator[bytes]:
        raise NotImplementedError

    async def create_artifact_async(self, name: str, text: str) -> str:
        raise NotImplementedError

    async def result_async(self, name: str) -> str:
        raise NotImplementedError

    def reader(self, name: str) -> str:
        """Return a Python program that connects, and writes one value to its standard output."""
        raise NotImplementedError

    def command(self, *words: str) -> bytes:
        """Run `laila` with these arguments on the contender's store, and return its output."""
        raise NotImplementedError
