"""Roles and hooks: the user's code that says which node is the leader, and does an operator's steps.

Each is a command that runs beside a node (`[roles]` and `[hooks]` of a topology), or a Python function of the node's
name. A node has a role if the command exits with 0, or the function returns something true.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from laila.common.line_channel import Output
from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.faults.base import FaultContext, NodeFault, Option, Unrecovered, at_once
from laila.lab.faults.schedule import HEALED, HOOK, FaultSpec
from laila.lab.remote.supervisor import last_line, until

EVERY = "every-"
NEW = "new-"
ASKING = 10.0
"""Seconds in which a node must say whether it has a role."""
POLL = 0.25
"""Seconds between two questions for a role."""
TIMEOUT = 120.0
"""The least default of the option `timeout`."""
_CANNOT_RUN = (126, 127)
"""The exit codes of a shell for a command that it cannot execute, or does not find."""
_NOT_FOUND = re.compile(rb"^sh: .* not found$", re.MULTILINE)
"""A shell's words for a missing command. In a pipe, the exit code is that of the last command."""


def timeout_of(context: FaultContext, spec: FaultSpec) -> float:
    """Seconds for an event or a hook. A system that needs long to notice a failure needs long to replace a node."""
    return spec.timing.timeout or max(TIMEOUT, 4 * context.driver.topology.dead_after)


class Roles:
    """The roles of the nodes at one moment. Each role is asked for once, until `forget`."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._holders: dict[str, list[str]] = {}
        self._answers: dict[str, dict[str, str]] = {}
        """By role and node: why the node does not have the role."""

    def forget(self) -> None:
        self._holders.clear()

    def holders(self, role: str) -> list[str]:
        """The running nodes that have the role, in an order by the seed. Raises LabError for a missing command."""
        if role not in self._holders:
            self._answers[role] = answers = at_once(self._context.names, partial(self._ask, role))
            found = [node for node, why in answers.items() if not why]
            self._holders[role] = self._context.rng.sample(found, len(found)) if found[1:] else found
        return self._holders[role]

    def need(self, role: str, spec: FaultSpec, count: int = 1, but: Collection[str] = ()) -> list[str]:
        """The same, as soon as `count` nodes have the role, besides those in `but`. Raises Unrecovered."""

        def enough() -> list[str]:
            found = [node for node in self.holders(role) if node not in but]
            if len(found) < count:
                del self._holders[role]
            return found if len(found) >= count else []

        if found := until(enough, timeout := timeout_of(self._context, spec), POLL):
            return found
        few = "no node" if count == 1 else f"fewer than {count} nodes"
        raise Unrecovered(f"{spec}: {few} had the role {role} for {timeout:g} s ({self.answers(role)})")

    def vacant(self, spec: FaultSpec) -> str:
        """A role among the targets of the fault that no node has now; empty when there is none."""
        words = (word.removeprefix(EVERY) for group in spec.groups for word in group)
        return next((one for one in words if one in self._context.role_names and not self.holders(one)), "")

    def answers(self, role: str) -> str:
        """The last answer of each node, for messages."""
        return "; ".join(f"{node}: {why or 'has it'}" for node, why in self._answers[role].items())

    def resolved(self, spec: FaultSpec, rank: Callable[[str], Any] = lambda node: 0) -> FaultSpec:
        """Return the fault with nodes for its roles: one for `ROLE`, all for `every-ROLE`. No node is taken twice, and
        those with the lowest `rank` first.
        """
        words = [word for group in spec.groups for word in group]
        taken = {word for word in words if word in self._context.names}

        def nodes(word: str) -> Sequence[str]:
            role = word.removeprefix(EVERY)
            if word in self._context.names or role not in self._context.role_names:
                return (word,)
            found = sorted(self.need(role, spec, but=taken), key=rank)
            found = found[:1] if role == word else sorted(found)
            taken.update(found)
            return found

        groups = tuple(tuple(node for word in group for node in nodes(word)) for group in spec.groups)
        return replace(spec, groups=groups)

    def assumed(self, spec: FaultSpec) -> FaultSpec:
        """Return the fault with some node for each role, to examine it before any node runs. Raises BadConfig for
        unknown events, and for roles that clash with the names of nodes.
        """
        names, timing = self._context.names, spec.timing
        self._context.driver.topology.check_roles(self._context.roles)
        for event in (timing.until, "" if timing.when == HEALED else timing.when):
            if event and event.removeprefix(NEW) not in self._context.role_names:
                raise BadConfig(
                    f"{spec}: there is no event {event!r}; write ROLE or new-ROLE, or when={HEALED}. "
                    f"The roles are: {', '.join(self._context.role_names) or 'none yet'}; see docs/lab/faults.md"
                )
        spare = [name for name in names if not any(name in group for group in spec.groups)]

        def node(word: str) -> str:
            if word.removeprefix(EVERY) not in self._context.role_names:
                return word
            if not spare:
                raise BadConfig(f"{spec} names more nodes than there are: {', '.join(names)}")
            return spare.pop()

        return replace(spec, groups=tuple(tuple(map(node, group)) for group in spec.groups))

    def _ask(self, role: str, node: str) -> str:
        """Why the node does not have the role; empty when it has."""
        driver = self._context.driver
        try:
            if (state := driver.state(node)) is not NodeState.RUNNING:
                return str(state.value)
            if role in self._context.roles:
                output = _call(self._context.roles[role], node, ASKING)
            else:
                output = driver.exec(node, _argv(driver.topology.roles[role]), timeout=ASKING)
            if not isinstance(output, Output):  # a function may return the result of `node.exec` too
                return "" if output else "no"
        except Exception as error:  # a node that is being broken may answer anything
            return f"{type(error).__name__}: {error}"[:200]
        if output.code in _CANNOT_RUN or (output.code and _NOT_FOUND.search(output.stderr)):
            raise LabError(f"the command of the role {role} cannot run beside {node}: {_failure(output)}")
        return _failure(output) if output.code else ""


class Hook(NodeFault, kind=HOOK):
    """An operator's step runs beside nodes, one after another. Nothing undoes it."""

    name = Option("", "the name of the hook")

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._said: dict[str, str] = {}
        if self.name not in (known := {*context.driver.topology.hooks, *context.hooks}):
            raise BadConfig(
                f"{spec}: there is no hook {self.name!r}; write hook:NAME@NODE. "
                f"The hooks are: {', '.join(sorted(known)) or 'none yet'}; see docs/lab/faults.md"
            )

    def _inject_into(self, name: str) -> None:
        """Raises LabError when the hook fails."""
        timeout = timeout_of(self.context, self.spec)
        try:
            if self.name in self.context.hooks:
                said = _call(self.context.hooks[self.name], name, timeout)
            else:
                said = self.driver.exec(name, _argv(self.driver.topology.hooks[self.name]), timeout=timeout)
        except Exception as error:
            raise LabError(f"{self.spec} failed on {name}: {type(error).__name__}: {error}") from error
        if isinstance(said, Output):  # also of a function that returns the result of `node.exec`
            if said.code:
                raise LabError(f"{self.spec} failed on {name}: {_failure(said)}")
            said = last_line(said.stdout.decode("utf-8", "replace"), "")
        self._said[name] = "" if said is None else str(said)[:200]

    def _proof(self, name: str) -> str:
        said = self._said[name]
        return f"{self.name} ran on {name}" + (f" ({said})" if said else "")

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    def _proof_of_healing(self, name: str) -> str:
        return f"the changes on {name} stay"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Do nothing."""


def _argv(command: str | Sequence[str]) -> Sequence[str]:
    return ["sh", "-c", command] if isinstance(command, str) else command


def _failure(output: Output) -> str:
    said = last_line((output.stderr.strip() or output.stdout).decode("utf-8", "replace"), "")
    return f"exit code {output.code}" + (f", {said[:200]}" if said else "")


def _call(function: Callable[[str], object], node: str, timeout: float) -> object:
    """Call the user's function in a thread, which is abandoned after `timeout` seconds. Raises TimeoutError then."""
    result: Future[object] = Future()

    def work() -> None:
        try:
            result.set_result(function(node))
        except BaseException as error:  # pytest.fail raises no Exception
            result.set_exception(error)

    thread = threading.Thread(target=work, name=f"a role or hook of {node}", daemon=True)
    thread.start()
    thread.join(timeout)
    if not result.done():
        raise TimeoutError(f"the function did not return within {timeout:g} s")
    return result.result()
