"""Where the containers of the compose driver come from, and who starts them."""

from __future__ import annotations

import abc
from typing import Any


class ContainerSource(abc.ABC):
    """A project that the lab creates (`lifecycle`), or containers that were already running (`attached`).

    Methods that `Driver` or one of its capabilities has too behave as documented there.
    """

    state_advice = "set `state` in its [[nodes]]"
    """The remedy for a node whose state directory cannot be determined."""

    @abc.abstractmethod
    def prepare(self) -> None: ...

    @abc.abstractmethod
    def release(self) -> list[str]:
        """Restore the containers that outlive the run to their original state. Returns the failures."""

    def hand_over(self) -> None:  # noqa: B027  the engine restarts attached containers anyway
        """Leave the restarts of the nodes to the engine."""

    def close(self) -> None:  # noqa: B027  not every source has something to close
        """End what this process does in the background."""

    @abc.abstractmethod
    def describe(self) -> dict[str, str]: ...

    @abc.abstractmethod
    def find(self, name: str) -> Any | None:
        """Return the container of a node, or None if there is none."""

    @abc.abstractmethod
    def start(self, name: str) -> None: ...

    @abc.abstractmethod
    def wait_ready(self, name: str, timeout: float) -> None: ...

    @abc.abstractmethod
    def restart_by_policy(self, name: str) -> bool: ...

    @abc.abstractmethod
    def stop(self, name: str, grace: float) -> int: ...

    @abc.abstractmethod
    def kill(self, name: str) -> None: ...
