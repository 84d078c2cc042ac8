"""Aliases for the internal modules of the public LAILA library that its tutorials import.

It also explains, for each part of that library that laila leaves out, what to use instead.

The deep modules of the public library are a table, not fifteen nearly empty packages.
"""

from __future__ import annotations

from functools import partial
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import NoReturn

from laila.peering.policy import NO_TASKS
from laila.pools.entries import NO_CODE
from laila.pools.ids import nickname_id

_MODULES = {
    "basics.definitions.identifiable_object": {"_LAILA_IDENTIFIABLE_OBJECT": "macros.modules.Identifiers"},
    "data.schema.base": {"_LAILA_IDENTIFIABLE_POOL": "pools.backends.key_value.KeyValuePool"},
    "entry": {"Entry": "pools.entries.Entry", "EntryState": "pools.entries.EntryState"},
    "entry.compdata.taxonomy.compdata": {
        "ComputationalData": "macros.serializers.ComputationalData",
        "register_cdtype": "macros.serializers.register_cdtype",
    },
    "entry.compdata.transformation.base": {"_data_transformation": "macros.serializers.Transformation"},
    "policy.central.memory.schema.manifest": {"Manifest": "peering.manifests.Manifest"},
}
"""For each module below `laila`, its names and where they are."""
_WHOLE_MODULES = ("data", "runtime")
"""The modules below `laila` that have all public names of the module with the same name in this package."""
_NO_PICKLE = (
    "laila stores values by its own codec and never by pickle, which runs code when it reads; "
    "laila.register(cls, encode=…, decode=…) sets the stored form of a class"
)
_UNSUPPORTED = {
    ("command", "taskforce"): NO_TASKS,
    (
        "environment",
        "cli_capable",
    ): "laila rebuilds no policy from stored data; `laila node` starts one from a TOML file",
    ("build", "constitution"): NO_CODE,
    ("default_director",): "give a pool its path, or set XDG_DATA_HOME for pools that have only a nickname",
    ("logg",): "laila logs through the standard logger 'laila'; `communication.events` reports on links",
    ("crypt", "fernet"): "links are always encrypted, pools are not; encrypt the volume, or the value itself",
    ("transformation", "pickle"): _NO_PICKLE,
    ("protocol",): "laila has one kind of link, TCP with mutual TLS: use DefaultTCPProtocol",
    ("buffer",): "laila has no ring buffers; memorize a variable with history=False for the newest value",
}


def unsupported_reason(name: str) -> str:
    """Return why laila omits this name of the public library and what to use instead, or "" for any other name."""
    reasons = (
        reason
        for keywords, reason in _UNSUPPORTED.items()
        if any(keyword in name.lower() for keyword in keywords)
    )
    return next((f": {reason}" for reason in reasons), "")


def raise_missing(module: str, name: str) -> NoReturn:
    """Raise the error for a name that a module does not have.

    If there is advice to give, it is an ImportError, because `from … import` replaces an AttributeError's message.
    """
    if reason := unsupported_reason(name):
        raise ImportError(f"laila has no {name}{reason}")
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


class Identifiers:
    """The id helpers that the public library defines on the base class of its objects."""

    generate_uuid_from_nickname = staticmethod(nickname_id)

    @staticmethod
    def to_global_id(*, nickname: str, scopes: list[str] | None = None) -> str:
        """The id for a nickname. It is the same in all `scopes`; a node's id comes from its key, not from here."""
        return nickname_id(nickname)


class _AliasLoader(Loader):
    def exec_module(self, module: ModuleType) -> None:
        relative = module.__name__.removeprefix("laila.")
        if relative in _WHOLE_MODULES:
            whole = import_module(f"laila.macros.{relative}")
            vars(module).update(
                {name: getattr(whole, name) for name in ("__all__", "__doc__", *whole.__all__)}
            )
            vars(module)["__dir__"] = whole.__all__.copy
        for name, target in _MODULES.get(relative, {}).items():
            source, _, attribute = target.rpartition(".")
            setattr(module, name, getattr(import_module(f"laila.{source}"), attribute))
        vars(module)["__getattr__"] = partial(raise_missing, module.__name__)


def find_spec(name: str) -> ModuleSpec:
    """Return the spec of an alias module, or of a package above one. Raises ModuleNotFoundError with advice."""
    relative = name.removeprefix("laila.")
    if any(f"{known}.".startswith(f"{relative}.") for known in (*_MODULES, *_WHOLE_MODULES)):
        return ModuleSpec(name, _AliasLoader(), is_package=True)
    reason = (
        unsupported_reason(relative)
        or ": see docs/reference/coming-from.md for the parts of the public library that laila has"
    )
    raise ModuleNotFoundError(f"No module named {name!r}{reason}")
