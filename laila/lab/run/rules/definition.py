"""The class and the decorators with which users write a workload, modelled on the stateful tests of Hypothesis."""

from __future__ import annotations

import inspect
import itertools
import math
import secrets
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property, partial
from random import Random
from typing import Any, ClassVar, overload

from laila.errors import BadConfig
from laila.lab.checkers.rules import ALWAYS, AT_END, EVENTUALLY, Model
from laila.lab.checkers.verdict import SOMETIMES
from laila.lab.run.node import Node

OPERATION = "operation"
_DECLARATION = "_laila_declaration"
_serial_numbers = itertools.count(1)


@dataclass(slots=True)
class ClientState:
    """What belongs to one client of a workload."""

    node: str
    rng: Random = field(default_factory=Random)
    connected: bool = False
    connection: Any = None


current_client: ContextVar[ClientState] = ContextVar("current_client")


class RuleBasedWorkload:
    """The base class of your own workload: the operations that clients perform, and the rules that must hold.

    Mark methods with `operation`, `always`, `eventually`, `at_end` and `sometimes`; each may be plain or `async`. Pass
    the class to `Lab.run` or `Lab.campaign`, with `functools.partial` if it takes arguments. Every trial creates one
    instance, which all of its clients share. Plain methods run in the clients' threads, and `async` ones in a single
    event loop.

    Example:
        ```python
        class Notes(RuleBasedWorkload):
            def setup(self):
                self.saved = set()

            @operation(note=unique)
            def save(self, note):
                post(self.nodes["api"].address(8000), self.key, note)
                self.saved.add(note)

            @at_end
            def nothing_is_lost(self):
                lost = self.saved - set(get(self.nodes["api"].address(8000), self.key))
                assert not lost, f"lost: {lost}"
        ```

    Attributes:
        clients: The number of concurrent clients, or the number per node if they are placed on nodes.
        pause: The mean time between two operations of a client, in seconds.
        timeout: Seconds after which the lab gives up on a call of a method.
        model: A `Model` subclass against which the operations are checked for linearizability.
        nodes: The lab's nodes by name. Available from `setup` on.
    """

    clients: ClassVar[int] = 3
    pause: ClassVar[float] = 0.05
    timeout: ClassVar[float] = 10.0
    model: ClassVar[type[Model] | None] = None
    nodes: Mapping[str, Node]

    def setup(self) -> Any:
        """Prepare a trial, before its clients start. If this raises an exception, it is called again."""

    def teardown(self) -> Any:
        """Clean up after a trial whose `setup` has succeeded."""

    def connect(self) -> Any:
        """Return the `connection` of a client. After an exception the lab closes it, and calls this again."""

    @cached_property
    def key(self) -> str:
        """A name that no other trial uses, such as `k0481516234`. Nodes are reused, so keep your data under it."""
        return f"k{secrets.randbelow(10**10):010}"

    @property
    def random(self) -> Random:
        """The calling client's random generator, which the run's seed determines."""
        return current_client.get().rng

    @property
    def connection(self) -> Any:
        """What `connect` has returned for the calling client. Only operations and rules can rely on it."""
        return current_client.get().connection

    @property
    def node(self) -> Node:
        """The node on which `clients_on` has placed the calling client."""
        if (name := current_client.get().node) not in self.nodes:
            raise AttributeError("this client has no node: set clients_on, or use self.nodes[NAME]")
        return self.nodes[name]


@dataclass(frozen=True, slots=True)
class Declaration:
    """What a decorator says about a method. `kind` is OPERATION or the kind of a rule."""

    kind: str
    within: float = 0.0
    weight: float = 1.0
    precondition: Callable[[Any], object] | None = None
    arguments: Mapping[str, Any] = field(default_factory=dict)


def unique(workload: RuleBasedWorkload) -> str:
    """Generate an argument that no other operation has, such as `k0481516234-000017`.

    If the message of a violated rule contains such a value, the report shows the operation that had it.

    Example:
        @operation(order=unique)
        def place(self, order): ...
    """
    return f"{workload.key}-{next(_serial_numbers):06}"


@overload
def operation[F: Callable[..., Any]](method: F, /) -> F: ...
@overload
def operation[F: Callable[..., Any]](
    *, weight: float = 1.0, precondition: Callable[[Any], object] | None = None, **arguments: Any
) -> Callable[[F], F]: ...
def operation[F: Callable[..., Any]](
    method: F | None = None,
    /,
    *,
    weight: float = 1.0,
    precondition: Callable[[Any], object] | None = None,
    **arguments: Any,
) -> Any:
    """Declare a method as an operation, which clients choose at random and call again and again.

    Its return value is recorded as its result. A failed assertion is a violation. After any other exception its outcome
    is unknown. It may also return `ok`, `fail` or `unknown`.

    Example:
        @operation(order=unique, amount=range(1, 100), weight=3)
        def place(self, order, amount): ...

        @operation(order=lambda self: self.random.choice(self.orders), precondition=lambda self: self.orders)
        def cancel(self, order): ...

    Args:
        method: The method, if the decorator is used without parentheses.
        weight: How often the operation is chosen, relative to the others.
        precondition: A function of the workload. The operation is chosen only while it returns a true value.
        **arguments: For each parameter, a list, tuple or range to choose from, or a function of the workload.

    Raises:
        BadConfig: The arguments do not fit the method.
    """
    _require_positive("the weight of an operation", weight)
    for name, source in arguments.items():
        has_choices = isinstance(source, Sequence) and not isinstance(source, str | bytes) and bool(source)
        if not has_choices and not callable(source):
            raise BadConfig(
                f"the argument {name} must be a list of choices or a function of the workload, not {source!r}"
            )
    declaration = Declaration(OPERATION, weight=weight, precondition=precondition, arguments=arguments)
    return partial(_declare, declaration) if method is None else _declare(declaration, method)


def always[F: Callable[..., Any]](method: F) -> F:
    """Declare a rule that must hold at all times. It is evaluated while the clients work, and once more at the end.

    A rule is violated if an assertion fails, or if it returns a false value other than None. Any other exception means
    that it cannot be evaluated right now, as is usual during a fault.

    Example:
        @always
        def stock_is_never_negative(self):
            assert self.stock() >= 0
    """
    return _declare(Declaration(ALWAYS), method)


@overload
def eventually[F: Callable[..., Any]](method: F, /) -> F: ...
@overload
def eventually[F: Callable[..., Any]](*, within: float = 30.0) -> Callable[[F], F]: ...
def eventually[F: Callable[..., Any]](method: F | None = None, /, *, within: float = 30.0) -> Any:
    """Declare a rule that must come to hold after all faults are healed and the clients have stopped.

    Example:
        @eventually(within=10)
        def the_outbox_drains(self):
            assert self.outbox() == []

    Args:
        method: The method, if the decorator is used without parentheses.
        within: The time limit in seconds. The rule is evaluated until it holds, so only a violation takes this long.
    """
    _require_positive("the time limit of a rule", within)
    declaration = Declaration(EVENTUALLY, within=float(within))
    return partial(_declare, declaration) if method is None else _declare(declaration, method)


def at_end[F: Callable[..., Any]](method: F) -> F:
    """Declare a rule that must hold at the end. It is evaluated once, after the `eventually` rules.

    Example:
        @at_end
        def the_books_balance(self):
            assert sum(self.balances()) == 100
    """
    return _declare(Declaration(AT_END), method)


def sometimes[F: Callable[..., Any]](method: F) -> F:
    """Declare a condition that must return a true value at least once. Otherwise the verdict is unknown.

    Use it to make sure that a run, or a campaign as a whole, has reached the case that you want to test.

    Example:
        @sometimes
        def a_retry_happened(self):
            return self.retries > 0
    """
    return _declare(Declaration(SOMETIMES), method)


def declarations(workload: type[RuleBasedWorkload]) -> dict[str, Declaration]:
    """Return the operations and rules of a class by name. Raises BadConfig if the class is not a valid workload."""
    title = workload.__name__
    members = {name: value for base in reversed(workload.__mro__) for name, value in vars(base).items()}
    marks = {name: getattr(value, _DECLARATION, None) for name, value in members.items()}
    declared = {name: mark for name, mark in marks.items() if isinstance(mark, Declaration)}
    if reserved := sorted(declared.keys() & {"nodes", *vars(RuleBasedWorkload)}):
        raise BadConfig(f"{title}.{reserved[0]} needs another name, because RuleBasedWorkload uses this one")
    if not any(declaration.kind == OPERATION for declaration in declared.values()):
        raise BadConfig(f"{title} has no operations; mark at least one method with @operation")
    model = workload.model
    if model is not None and not (isinstance(model, type) and issubclass(model, Model)):
        raise BadConfig(f"{title}.model must be a subclass of laila.testing.Model, not {model!r}")
    if type(workload.clients) is not int or workload.clients < 1:
        raise BadConfig(f"{title}.clients must be a positive integer, not {workload.clients!r}")
    _require_positive(f"{title}.timeout", workload.timeout)
    if workload.pause != 0:
        _require_positive(f"{title}.pause", workload.pause)
    return declared


def _declare[F: Callable[..., Any]](declaration: Declaration, method: F) -> F:
    if not inspect.isfunction(method):
        raise BadConfig(
            f"expected a method, not {method!r}; pass options by name, as in @eventually(within=10)"
        )
    name = method.__name__
    if hasattr(method, _DECLARATION):
        raise BadConfig(f"{name} has two decorators; a method is either one operation or one rule")
    if inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
        raise BadConfig(f"{name} is a generator, so its body would never run; remove the yield")
    try:
        inspect.signature(method, annotation_format=Format.STRING).bind(None, **declaration.arguments)
    except TypeError as error:
        raise BadConfig(f"the parameters of {name} do not match its decorator: {error}") from None
    setattr(method, _DECLARATION, declaration)
    return method


def _require_positive(what: str, number: object) -> None:
    if not isinstance(number, int | float) or not 0 < number < math.inf:
        raise BadConfig(f"{what} must be a positive number, not {number!r}")
