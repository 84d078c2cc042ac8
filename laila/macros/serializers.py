"""`laila.register` in the spelling of the public LAILA library: a transformation, and a wrapper for its type."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, ClassVar

from laila.codec import register


class Transformation(ABC):
    """Turns an object into bytes and back. A subclass with a `name` enters `REGISTRY`."""

    REGISTRY: ClassVar[dict[str, type[Transformation]]] = {}
    name = ""

    def __init_subclass__(cls) -> None:
        if cls.name:
            cls.REGISTRY.pop(cls.name, None)  # the newest class comes last
            cls.REGISTRY[cls.name] = cls

    @abstractmethod
    def forward(self, data: Any) -> Any:
        """The stored form of an object."""

    @abstractmethod
    def backward(self, data: Any) -> Any:
        """The object for a stored form."""


class ComputationalData:
    """A wrapper around a payload. laila makes none: an entry holds the payload itself."""

    def __init__(self, data: Any) -> None:
        self.data = data


def register_cdtype[T: type](*types: type) -> Callable[[T], T]:
    """Register classes with the codec, and return a decorator that leaves its wrapper class unchanged.

    A class is encoded by the newest transformation whose `forward` argument is annotated with that class. Without such
    a transformation, it must be a class that `laila.register` accepts by itself, such as a dataclass. Raises BadValue.
    """
    for cls in types:
        matching = [candidate for candidate in Transformation.REGISTRY.values() if _accepts(candidate, cls)]
        if matching:
            transformation = matching[-1]()
            register(cls, encode=transformation.forward, decode=transformation.backward)
        else:
            register(cls)
    return lambda wrapper: wrapper


def _accepts(transformation: type[Transformation], cls: type) -> bool:
    parameters = list(inspect.signature(transformation.forward).parameters.values())
    return parameters[-1].annotation in (cls, cls.__name__)
