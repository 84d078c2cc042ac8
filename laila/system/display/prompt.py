"""Mixins for objects that people use interactively: tab completion, HTML, and errors that point to `.data`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import ClassVar

from laila.system.display.formatting import plain, table

Facts = dict[str, object]
"""Labels and values. A value of None is not shown."""
MAX_ROWS = 50
"""Rows of a table that are shown."""


class Completable:
    """Restricts `dir`, and so tab completion, to the names that are meant for users.

    Special names such as `__getitem__` remain: completers hide them, and `MagicMock(spec=pool)` needs them.
    """

    __slots__ = ()
    _unlisted: ClassVar[str] = ""
    """Names without an underscore that only other parts of laila use. Those of the base classes count too."""

    def __dir__(self) -> list[str]:
        # Without jedi, IPython adds the names of the class to these, and then asks this function.
        if (generics := sys.modules.get("IPython.utils.generics")) is not None:
            generics.complete_object.register(Completable, _complete)
        kind = type(self)
        hidden = {name for base in kind.__mro__ for name in vars(base).get("_unlisted", "").split()}
        return [
            name
            for name in super().__dir__()
            if name[:2] == "__"
            or (
                name[0] != "_"
                and name not in hidden
                and type(getattr(kind, name, None)) is not _ValueAttribute
            )
        ]


def _complete(listed: Completable, offered: list[str]) -> list[str]:
    return dir(listed)


class HtmlRepr(Completable):
    """Shows the object's facts and tables in notebooks. A subclass must provide them without blocking or changes."""

    __slots__ = ()

    def _facts(self) -> Facts:
        return {}

    def _tables(self) -> dict[str, list[Facts]]:
        return {}

    def _repr_html_(self) -> str | None:
        from laila.system.display.html_view import card

        try:
            return card(type(self).__name__, self._facts(), {k: cells(v) for k, v in self._tables().items()})
        except Exception:  # for example a user's pool that fails; the notebook then shows `repr`
            return None

    def _as_table(self) -> str:
        """The text of a collection, for `repr`."""
        [(title, rows)] = self._tables().items()
        if not rows:
            return f"<{type(self).__name__}: no {title}>"
        head, *body = cells(rows)
        return table(head, body)


def cells(rows: Sequence[Facts]) -> list[list[str]]:
    """Return the labels that have a value in any row, followed by at most MAX_ROWS rows of printable strings."""
    shown = rows[:MAX_ROWS]
    head = [label for label in (rows[0] if rows else ()) if any(row.get(label) is not None for row in shown)]
    body = [["" if row.get(label) is None else plain(row[label]) for label in head] for row in shown]
    if len(rows) > len(shown):
        body.append([f"and {len(rows) - len(shown):,} more", *[""] * (len(head) - 1)])
    return [head, *body]


# ---- objects that are taken for their value ----


class Wrapper(Completable):
    """An object that has a value in `.data`. Using it as if it were that value raises an error that says so."""

    __slots__ = ()
    _value_hint: ClassVar[str]
    """The end of the error's sentence. The codec uses it too."""

    def __bool__(self) -> bool:
        return True

    def __format__(self, spec: str) -> str:
        if spec:
            raise TypeError(_misuse_message(self, f"cannot be formatted as {spec!r}"))
        return str(self)

    def __array__(self, dtype: object = None, copy: object = None) -> object:
        numpy = sys.modules["numpy"]
        if dtype is None or numpy.dtype(dtype).kind != "O":
            raise TypeError(_misuse_message(self, "is not an array"))
        cell = numpy.empty((), object)  # an array or a column of such objects is legitimate
        cell[()] = self
        return cell


def _misuse_message(wrapper: Wrapper, problem: str) -> str:
    return f"this {type(wrapper).__name__} {problem}. It is not the value itself: {wrapper._value_hint}"


def _raising_method(operation: str, problem: str) -> Callable[..., object]:
    def refuse(self: Wrapper, *arguments: object) -> object:
        if operation == "radd" and isinstance(self, Iterable):
            return NotImplemented  # `a_list += group` asks the group first
        raise TypeError(_misuse_message(self, problem))

    return refuse


class _ValueAttribute:
    """An attribute that common values have.

    `__getattr__` would catch every name, but in Python 3.11 it makes every lookup on the class take 20 ns instead of 7.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, wrapper: Wrapper | None, kind: type | None = None) -> _ValueAttribute:
        if wrapper is None:
            return self
        raise AttributeError(_misuse_message(wrapper, f"has no attribute {self._name!r}"))

    def __repr__(self) -> str:
        return f"<not available: use .data.{self._name}>"  # `help` lists it


_BINARY = "add sub mul matmul truediv floordiv mod pow and or xor"
_OPERATIONS = {
    # Python also iterates with `__getitem__`. With `__iter__`, other libraries would take the object for a collection.
    "cannot be indexed or iterated": "getitem setitem",
    "has no length": "len",
    "cannot be ordered": "lt le gt ge",
    "is not a number": f"int float index round neg abs {_BINARY} {' r'.join(['', *_BINARY.split()])}",
}
_ATTRIBUTES = (
    "shape dtype ndim size nbytes T sum mean min max std all any reshape astype tolist item "  # arrays
    "numpy cpu cuda to device "  # tensors
    "columns head loc iloc describe plot show save "  # tables and images
    "keys values items get append copy decode encode split strip lower upper startswith"  # Python's own types
)

# They are set here, so that type checkers do not see them and keep reporting these mistakes.
for _problem, _names in _OPERATIONS.items():
    for _name in _names.split():
        setattr(Wrapper, f"__{_name}__", _raising_method(_name, _problem))
for _name in _ATTRIBUTES.split():
    setattr(Wrapper, _name, _ValueAttribute(_name))
