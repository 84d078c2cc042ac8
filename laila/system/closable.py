"""The base class of objects that a `with` block closes."""

from abc import ABC, abstractmethod
from typing import NoReturn, Self


class Closable(ABC):
    """A context manager that returns itself, and calls `close` when the block exits."""

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} belongs to the process that opened it, and cannot be pickled or copied; "
            "send its address or path to the task, and open it there"
        )
