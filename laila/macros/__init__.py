"""The names and import paths of the public LAILA library, so that its tutorials run unchanged.

It may import every other package, and none imports it. Start reading at `modules.py`.
"""

from importlib import import_module
from types import ModuleType


def __getattr__(name: str) -> ModuleType:
    if name != "defaults":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(".defaults", __name__)


def __dir__() -> list[str]:
    return ["defaults"]
