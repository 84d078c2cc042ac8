"""Roles and hooks: user code that identifies nodes such as the leader, and performs an operator's steps.

Each is either a command that runs on a node (`[roles]` and `[hooks]` in a topology) or a Python function of the node's
name. A node has a role if the command exits with 0, or the function returns a true value.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.faults.base import FaultContext, NodeFault, Option, Unrecovered
from laila.lab.faults.schedule import HEALED, HOOK, FaultSpec
from laila.lab.remote.supervisor import last_line
from laila.system.files.bounded_calls import BoundedCalls, NoResponse
from laila.system.line_channel import Output
from laila.system.runtime.concurrency import in_parallel, wait_until

EVERY = "every-"
NEW = "new-"
ROLE_TIMEOUT = 10.0
"""The timeout for asking a node whether it has a role, in seconds."""
POLL_INTERVAL = 0.25
"""Seconds between two queries of a role."""
TIMEOUT = 120.0
"""The minimum default of the option `timeout`."""
IN_ROLE_QUERY = ContextVar("in_role_query", default=False)
"""Whether this thread runs the function of a role. Its commands repeat every second, so histories leave them out."""
_CANNOT_RUN = (126, 127)
"""The exit codes of a shell for a command that it cannot execute, or does not find."""
_NOT_FOUND = re.compile(rb"^sh: .* not found$", re.MULTILINE)
"""A shell's message for a missing command. In a pipe, the exit code is that of the last command."""


def timeout_of(context: FaultContext, spec: FaultSpec) -> float:
    """Return the timeout for an event or a hook, in seconds.

    A system that is slow to notice a failure is also slow to replace a node.
    """
    return spec.timing.timeout or max(TIMEOUT, 4 * context.driver.topology.dead_after)


class Roles:
    """A snapshot of the nodes' roles. Each role is queried once and cached until `forget`."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._holders: dict[str, list[str]] = {}
        self._answers: dict[str, dict[str, str]] = {}
        """By role and node: why the node does not have the role."""

    def forget(self) -> None:
        self._holders.clear()

    def holders(self, role: str) -> list[str]:
        """The running nodes that have the role, in a seeded random order. Raises LabError for a missing command."""
        if role not in self._holders:
            answers = in_parallel(partial(self.query, role), self._context.names)
            self._answers[role] = answers
            holders = [node for node, why in answers.items() if not why]
            self._holders[role] = self._context.rng.sample(holders, len(holders)) if holders[1:] else holders
        return self._holders[role]

    def need(self, role: str, spec: FaultSpec, but: Collection[str] = ()) -> list[str]:
        """Wait until nodes other than those in `but` have the role, and return them. Raises Unrecovered."""

        def candidates() -> list[str]:
            nodes = [node for node in self.holders(role) if node not in but]
            if not nodes:
                del self._holders[role]
            return nodes

        timeout = timeout_of(self._context, spec)
        if holders := wait_until(candidates, timeout, interval=POLL_INTERVAL):
            return holders
        raise Unrecovered(f"{spec}: no node had the role {role} for {timeout:g} s ({self.answers(role)})")

    def vacant(self, spec: FaultSpec) -> str:
        """Return a role targeted by the fault that no node currently has, or an empty string if there is none."""
        targets = (target.removeprefix(EVERY) for group in spec.groups for target in group)
        return next(
            (target for target in targets if target in self._context.role_names and not self.holders(target)),
            "",
        )

    def answers(self, role: str) -> str:
        """The last answer of each node, for messages."""
        return "; ".join(f"{node}: {why or 'has it'}" for node, why in self._answers[role].items())

    def resolved(self, spec: FaultSpec, rank: Callable[[str], Any] = lambda node: 0) -> FaultSpec:
        """Return the fault with its roles replaced by nodes: one for `ROLE`, and all for `every-ROLE`.

        No node is chosen twice, and those with the lowest `rank` are preferred.
        """
        targets = [target for group in spec.groups for target in group]
        taken = {target for target in targets if target in self._context.names}

        def nodes(target: str) -> Sequence[str]:
            role = target.removeprefix(EVERY)
            if target in self._context.names or role not in self._context.role_names:
                return (target,)
            holders = sorted(self.need(role, spec, but=taken), key=rank)
            holders = holders[:1] if role == target else sorted(holders)
            taken.update(holders)
            return holders

        groups = tuple(tuple(node for target in group for node in nodes(target)) for group in spec.groups)
        return replace(spec, groups=groups)

    def assumed(self, spec: FaultSpec) -> FaultSpec:
        """Return the fault with a placeholder node for each role, so that it can be validated before any node runs.

        Raises BadConfig for unknown events, and for roles that clash with node names.
        """
        names = self._context.names
        timing = spec.timing
        self._context.driver.topology.check_roles(self._context.roles)
        for event in (timing.until, "" if timing.when == HEALED else timing.when):
            if event and event.removeprefix(NEW) not in self._context.role_names:
                raise BadConfig(
                    f"{spec}: unknown event {event!r}; write ROLE or new-ROLE, or when={HEALED}. "
                    f"The roles are: {', '.join(self._context.role_names) or 'none yet'}; see docs/test/faults.md"
                )
        spare = [name for name in names if not any(name in group for group in spec.groups)]

        def node(target: str) -> str:
            if target.removeprefix(EVERY) not in self._context.role_names:
                return target
            if not spare:
                raise BadConfig(f"{spec} names more nodes than there are: {', '.join(names)}")
            return spare.pop()

        return replace(spec, groups=tuple(tuple(map(node, group)) for group in spec.groups))

    def query(self, role: str, node: str) -> str:
        """Why the node does not have the role now; empty when it has. Raises LabError for a missing command."""
        asked = time.monotonic()
        why_not = self._ask(role, node)
        self._context.on_role(role, node, why_not, asked)
        return why_not

    def _call_function(self, role: str, node: str) -> object:
        IN_ROLE_QUERY.set(True)  # the thread ends with this call
        return self._context.roles[role](node)

    def _ask(self, role: str, node: str) -> str:
        driver = self._context.driver
        try:
            if (state := driver.state(node)) is not NodeState.RUNNING:
                return str(state.value)
            if role in self._context.roles:
                output = _call(partial(self._call_function, role), node, ROLE_TIMEOUT)
            else:
                output = driver.exec(node, _argv(driver.topology.roles[role]), timeout=ROLE_TIMEOUT)
            if not isinstance(output, Output):  # a function may return the result of `node.exec` too
                return "" if output else "no"
        except Exception as error:  # a node that is being broken may answer anything
            return f"{type(error).__name__}: {error}"[:200]
        is_missing = output.code in _CANNOT_RUN or (output.code and _NOT_FOUND.search(output.stderr))
        if (
            is_missing and not driver.topology.node(node).application
        ):  # its image need not have the system's tools
            raise LabError(f"the command of the role {role} cannot run on {node}: {_failure(output)}")
        return _failure(output) if output.code else ""


class Hook(NodeFault, kind=HOOK):
    """An operator's step runs on nodes, one after another. Nothing undoes it."""

    name = Option("", "the name of the hook")

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._outputs: dict[str, str] = {}
        if self.name not in (known := {*context.driver.topology.hooks, *context.hooks}):
            raise BadConfig(
                f"{spec}: unknown hook {self.name!r}; write hook:NAME@NODE. "
                f"The hooks are: {', '.join(sorted(known)) or 'none yet'}; see docs/test/faults.md"
            )

    def _inject_into(self, name: str) -> None:
        """Run the hook on a node. Raises LabError when the hook fails."""
        timeout = timeout_of(self.context, self.spec)
        try:
            if self.name in self.context.hooks:
                message = _call(self.context.hooks[self.name], name, timeout)
            else:
                message = self.driver.exec(
                    name, _argv(self.driver.topology.hooks[self.name]), timeout=timeout
                )
        except Exception as error:
            raise LabError(f"{self.spec} failed on {name}: {type(error).__name__}: {error}") from error
        if isinstance(message, Output):  # also of a function that returns the result of `node.exec`
            if message.code:
                raise LabError(f"{self.spec} failed on {name}: {_failure(message)}")
            message = last_line(message.stdout.decode("utf-8", "replace"), "")
        self._outputs[name] = "" if message is None else str(message)[:200]

    def _prove_node(self, name: str) -> str:
        message = self._outputs[name]
        return f"{self.name} ran on {name}" + (f" ({message})" if message else "")

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    def _prove_node_healed(self, name: str) -> str:
        return f"the changes on {name} are not undone"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Do nothing."""


def _argv(command: str | Sequence[str]) -> Sequence[str]:
    return ["sh", "-c", command] if isinstance(command, str) else command


def _failure(output: Output) -> str:
    message = last_line((output.stderr.strip() or output.stdout).decode("utf-8", "replace"), "")
    return f"exit code {output.code}" + (f", {message[:200]}" if message else "")


def _call(function: Callable[[str], object], node: str, timeout: float) -> object:
    """Call the user's function in a thread, which is abandoned after `timeout` seconds. Raises TimeoutError then."""
    try:
        return BoundedCalls(f"a role or hook of {node}").run(partial(function, node), timeout)
    except NoResponse:
        raise TimeoutError(f"the function did not return within {timeout:g} s") from None
