"""The changes that a test has made in a session of SQLAlchemy, and has left for its request to flush.

They belong to the state before the request, but no snapshot has them. Flushing them early would change the test, so
they are saved here, and a copy writes them to its shadow before the first trial.
"""

from __future__ import annotations

import io
import pickle
from types import FunctionType
from typing import Any


class Changes:
    """The new, changed and deleted objects of a session, as they are now. Raises whatever pickling them raises.

    Pickling is SQLAlchemy's own way to copy an object together with its history and its relationships.
    """

    def __init__(self, session: Any) -> None:
        self._file = io.BytesIO()
        self._definitions: list[object] = []
        _Pickler(self._file, self._definitions).dump(([*session.new, *session.dirty], [*session.deleted]))

    def repeat_in(self, session: Any) -> None:
        saved, deleted = _Unpickler(io.BytesIO(self._file.getvalue()), self._definitions).load()
        with session.no_autoflush:
            session.add_all(saved)
            for instance in deleted:
                session.delete(instance)


class _Pickler(pickle.Pickler):
    """Keeps classes and functions by reference, because a model that a function defines cannot be imported."""

    def __init__(self, file: io.BytesIO, definitions: list[object]) -> None:
        super().__init__(file)
        self._definitions = definitions

    def persistent_id(self, value: object) -> int | None:
        if not issubclass(type(value), (type, FunctionType)):  # `isinstance` would evaluate a lazy object
            return None
        self._definitions.append(value)
        return len(self._definitions) - 1


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, definitions: list[object]) -> None:
        super().__init__(file)
        self._definitions = definitions

    def persistent_load(self, position: int) -> object:
        return self._definitions[position]
