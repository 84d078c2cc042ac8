"""Adapters for the models and URLs of pydantic 2.

A model is restored, not validated. Validation would let the bytes run code: the validator of `ImportString`, for
example, imports the module that its input names. Many validators also reject or change their own output.
"""

from __future__ import annotations

import functools
from typing import Any

from pydantic import TypeAdapter, networks

from laila.codec import type_registry
from laila.codec.adapter import Adapter, require

_URLS = {name: getattr(networks, name) for name in networks.__all__ if name.endswith(("Url", "Dsn"))}


def _split(model: Any) -> tuple[Any, ...]:
    names = tuple(type(model).model_fields)
    return (
        type_registry.name_for_writing(type(model), names),
        {name: vars(model)[name] for name in names},  # not all of vars(), which also holds cached properties
        sorted(model.model_fields_set),
        model.model_extra,
        model.__pydantic_private__,
    )


def _join(name: str, fields: dict[Any, Any], given: list[Any], extra: Any, private: Any) -> Any:
    cls: Any = type_registry.class_for_reading(name, "pydantic model", fields)
    require(set(private or ()) <= set(cls.__private_attributes__), f"{name} has other private attributes")
    model = object.__new__(cls)
    model.__setstate__(
        {
            "__dict__": fields,
            "__pydantic_fields_set__": set(given),
            "__pydantic_extra__": extra,
            "__pydantic_private__": private,
        }
    )
    return model


@functools.cache
def _url_reader(name: str) -> Any:
    # Without this option, which pydantic has from 2.12 on, a URL without a path would get a slash.
    options: Any = {"url_preserve_empty_path": True}
    return TypeAdapter(_URLS[name], config=options)


ADAPTERS = (
    Adapter(
        "pydantic.BaseModel",
        type_registry.is_model,
        _split,
        _join,
        (str, dict, list, dict | None, dict | None),
        "",
    ),
    Adapter(
        "pydantic.Url",
        lambda kind: _URLS.get(kind.__name__) is kind,
        lambda url: (type(url).__name__, str(url)),
        lambda name, text: _url_reader(name).validate_python(text),
        (str, str),
    ),
)
