"""The calls of one run of a command, each with the request of the command that was waiting for it."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from laila.lab.campaign.calls import ObservedCall, calls_of
from laila.lab.campaign.command.program import CommandRun, Launcher

_MAX_QUIET_WAIT = 5.0


@dataclass(frozen=True, slots=True)
class Trace:
    """A run, and the calls of all nodes meanwhile and afterwards.

    Attributes:
        roots: For each call that the command has made or waited for, the command's own call. Others are asynchronous.
        gaps: The nodes to which a call may have gone unseen, each with the reason.
    """

    run: CommandRun
    calls: Sequence[ObservedCall]
    roots: Mapping[ObservedCall, ObservedCall]
    gaps: Mapping[str, str] = field(default_factory=dict)

    @property
    def own(self) -> list[ObservedCall]:
        return [call for call, root in self.roots.items() if call is root]


class Background:
    """The calls that the system makes while no command runs."""

    def __init__(self, calls: Sequence[ObservedCall] = ()) -> None:
        self.calls = calls
        self._kinds = {(call.link, call.label) for call in calls}
        self._with_data = {(call.link, call.label) for call in calls if not call.empty}

    def has_kind(self, call: ObservedCall) -> bool:
        return (call.link, call.label) in self._kinds

    def explains(self, call: ObservedCall) -> bool:
        """Whether a call comes by itself. A poll that has found work does not."""
        return self.has_kind(call) and (call.empty or (call.link, call.label) in self._with_data)


def roots_of(
    calls: Iterable[ObservedCall], caller: str, hosts: Collection[str], background: Background
) -> dict[ObservedCall, ObservedCall]:
    """Return `Trace.roots` for calls that are in order. A node works for the latest call that it has not answered.

    The tests may run in one of the `hosts`. Its calls are then the command's, unless it makes them for another call.
    """
    roots: dict[ObservedCall, ObservedCall] = {}
    unanswered: dict[str, list[ObservedCall]] = defaultdict(list)
    for call in calls:
        for node in (call.source, call.target):
            unanswered[node] = [one for one in unanswered[node][-50:] if (one.end or math.inf) >= call.start]
        if call.source == caller:
            roots[call] = call
        elif unanswered[call.source] and not (background.has_kind(call) and call.empty):
            roots[call] = roots[unanswered[call.source][-1]]
        elif call.source in hosts and not background.has_kind(call):
            roots[call] = call
        if call in roots:
            unanswered[call.target].append(call)
    return roots


class Recorder:
    """Makes traces from the recording that is in progress."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher, self._lab = launcher, launcher.lab
        self.background = Background()

    def calls(self) -> list[ObservedCall]:
        return calls_of(self._lab.interception.recorded_so_far(), self._lab.topology)

    def trace(self, run: CommandRun) -> Trace:
        samples, topology = self._lab.interception.recorded_so_far(), self._lab.topology
        calls = [call for call in calls_of(samples, topology) if call.start >= run.start]
        roots = roots_of(calls, topology.test_name, self._launcher.test_hosts, self.background)
        return Trace(run, calls, roots, samples.gaps)

    def wait_until_quiet(self, seconds: float) -> None:
        """Wait until the nodes have done no work for this long, but not for ever."""
        began = last = time.time()
        while (left := min(last + seconds, began + _MAX_QUIET_WAIT) - time.time()) > 0:
            time.sleep(left)
            work = (call for call in self.calls() if not self.background.explains(call))
            last = max(
                [last, *(call.start for call in work if not call.empty and (call.write or not call.name))]
            )
