"""Adapters for the models and URLs of pydantic 2.

A model is restored, not validated. Validation would let the bytes run code: the validator of `ImportString`, for
example, imports the module that its input names. Many validators also reject or change their own output.
"""

from __future__ import annotations

import functools
from types import GenericAlias
from typing import Any

from pydantic import TypeAdapter, networks
from pydantic_core import PydanticUndefined

from laila.codec import type_registry, unknown_fields
from laila.codec.adapter import Adapter
from laila.codec.type_registry import RegisteredClass
from laila.codec.unknown_fields import EXTRA, FIELDS, UnknownFields
from laila.errors import UnsupportedType

# The indexes of the parts of a model.
_GIVEN = 2
_PRIVATE = 4
_URLS = {name: getattr(networks, name) for name in networks.__all__ if name.endswith(("Url", "Dsn"))}


def _split(model: Any) -> tuple[Any, ...]:
    names = tuple(type(model).model_fields)
    return (
        type_registry.name_for_writing(type(model), names),
        {name: vars(model)[name] for name in names},  # not all of vars(), which also holds cached properties
        sorted(model.model_fields_set),
        model.__pydantic_extra__,
        model.__pydantic_private__,
    )


def _match(
    name: str, fields: dict[Any, Any], given: Any, extra: Any, private: Any
) -> tuple[RegisteredClass, UnknownFields]:
    names = tuple(fields)
    registration = type_registry.class_for_reading(name, "pydantic model", names)
    cls: Any = registration.cls
    unknown: UnknownFields = {}
    if names != registration.fields:
        lacking = fields.keys() - registration.fields
        unknown[FIELDS] = unknown_fields.take(fields, _readable(registration, names))
        unknown[EXTRA] = [field for field in fields if field in lacking]
        unknown[_GIVEN] = [field for field in given if field in lacking]
        given[:] = [field for field in given if field not in unknown[FIELDS]]
    if private and not private.keys() <= cls.__private_attributes__.keys():
        unknown[_PRIVATE] = unknown_fields.take(private, cls.__private_attributes__)
    return registration, unknown


def _readable(registration: RegisteredClass, stored: tuple[str, ...]) -> set[str]:
    """Return the names that a model can hold, as fields or as extra values."""
    cls: Any = registration.cls
    extra = set(stored) - registration.removed if cls.model_config.get("extra") == "allow" else set()
    return extra.union(registration.fields)


def _join(
    registration: RegisteredClass, fields: dict[str, Any], given: list[Any], extra: Any, private: Any
) -> Any:
    cls: Any = registration.cls
    if tuple(fields) != registration.fields:
        extra = unknown_fields.take(fields, registration.fields) | (extra or {})
        fields = _all_fields(registration, fields, extra)
    if not extra:
        extra = {} if cls.model_config.get("extra") == "allow" else None
    private = _all_private(registration, fields, private or {}) if cls.__private_attributes__ else None
    model = object.__new__(cls)
    model.__setstate__(
        {
            "__dict__": fields,
            "__pydantic_fields_set__": set(given),
            "__pydantic_extra__": extra,
            "__pydantic_private__": private,
        }
    )
    if private is not None and cls.__pydantic_root_model__:  # its __setstate__ ignores private attributes
        object.__setattr__(model, "__pydantic_private__", private)
    return model


def _all_fields(
    registration: RegisteredClass, stored: dict[str, Any], extra: dict[Any, Any]
) -> dict[str, Any]:
    """Return the fields in the order of the class. A missing one is taken from the extra values, or is its default."""
    cls: Any = registration.cls
    fields: dict[str, Any] = {}
    for name, field in cls.model_fields.items():
        if name in stored:
            fields[name] = stored[name]
        elif name in extra:
            fields[name] = extra.pop(name)
        elif field.is_required():
            raise type_registry.missing_field(registration, name)
        else:
            try:
                default = field.get_default(call_default_factory=True, validated_data=fields)
                validator = _default_validator(cls, name)
                fields[name] = validator.validate_python((default,))[0] if validator else default
            except Exception as error:
                raise _failed_default(registration, name, error) from error
    return fields


@functools.lru_cache(256)
def _default_validator(cls: Any, name: str) -> Any:
    """Return a validator for a 1-tuple with the default of a field, or None if the class leaves it as it is."""
    field = cls.model_fields[name]
    wanted = (
        cls.model_config.get("validate_default") if field.validate_default is None else field.validate_default
    )
    if not wanted:
        return None
    # A tuple, because pydantic accepts no configuration for a type that is a model itself.
    return TypeAdapter(GenericAlias(tuple, field.rebuild_annotation()), config=cls.model_config)


def _all_private(
    registration: RegisteredClass, fields: dict[str, Any], private: dict[str, Any]
) -> dict[str, Any]:
    """Add the defaults of the private attributes that were not stored."""
    cls: Any = registration.cls
    for name, attribute in cls.__private_attributes__.items():
        if name in private:
            continue
        try:
            if getattr(attribute, "default_factory_takes_validated_data", False):  # not in pydantic 2.11
                private[name] = attribute.default_factory(fields | private)
            elif attribute.default_factory is not None:
                private[name] = attribute.default_factory()
            elif attribute.default is not PydanticUndefined:
                private[name] = attribute.get_default()
        except Exception as error:
            raise _failed_default(registration, name, error) from error
    return private


def _failed_default(registration: RegisteredClass, name: str, error: Exception) -> UnsupportedType:
    return type_registry.mismatch(
        registration,
        f"without the field {name!r}, whose default failed ({error!r}): give that field another default",
    )


def _join_url(name: str, text: str) -> Any:
    url = _url_reader(name).validate_python(text)
    if str(url) != text:
        raise ValueError("it would change the URL")
    return url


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
        _match,
    ),
    Adapter(
        "pydantic.Url",
        lambda kind: _URLS.get(kind.__name__) is kind,
        lambda url: (type(url).__name__, str(url)),
        _join_url,
        (str, str),
    ),
)
