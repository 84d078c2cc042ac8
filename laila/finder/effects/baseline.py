"""The effects that a test has without faults.

The comparison follows Sieve (Sun and others, OSDI 2022). An effect *always follows* if the runs without faults have it
equally often, and an idle system does not. It is *due* in a trial once the test has had success with all the writing
requests that came before it in those runs.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from laila.finder.effects import names
from laila.finder.effects.facts import Role
from laila.finder.effects.recording import Background, Recording
from laila.finder.effects.writes import Effect, Target, effects_of
from laila.lab.remote.calls import Call
from laila.system.grouping import grouped

Kind = tuple[str, str]
"""The link and the name of a call."""
_MAX_LAG = 1.0


class Baseline:
    """The effects that always follow a test, or a whole command.

    Args:
        runs: At least two, without faults.
        background: The work of the system while no command runs.
        test: The id of the test; empty for the command.

    Attributes:
        seconds: How long a run takes.
        lag: How long after a reply the nodes still write; 0 if they never do.
        patterns: The names of the calls that have a varying word, with `*` for that.
        effects: For each run, its effects.
        usual: Those effects of the last run that always follow.
        awaiting: For each usual effect, the kinds of the test's requests that always wait for it.
    """

    def __init__(self, runs: Sequence[Recording], background: Background, test: str = "") -> None:
        self.runs = runs
        self.background = background
        self.test = test
        last = runs[-1]
        self.last = last
        self.seconds = max(recording.run.end - recording.run.start for recording in runs)
        self.patterns = names.varying([recording.calls for recording in runs])
        self.own_counts = [Counter(map(self.kind, recording.own)) for recording in runs]
        self._constant_ids = set.intersection(*(_ids(recording.calls) for recording in runs))
        self._statuses = {(self.kind(call), call.status) for recording in runs for call in recording.own}
        self.effects = [self.effects_of(recording) for recording in runs]
        self.usual = {
            target: latest
            for target, latest in self.effects[-1].items()
            if all(target in effects for effects in self.effects)
            and len(self.effects[-2][target]) == len(latest)
        }
        later = [call for call in last.calls if call not in last.roots and not background.explains(call)]
        lags = [call.start - before.start for call in later if (before := _last_before(last.own, call.start))]
        self.lag = min(_MAX_LAG, 0.05 + 2 * max(lags)) if lags else 0.0
        self.awaiting = {target: self._awaiting(target) for target in self.usual}
        self._linked = {target for target in self.usual if self._is_linked(target)}
        self._needed = {effect: needed for target in self.usual for effect, needed in self._needs(target)}

    @property
    def subject(self) -> str:
        """The name of the test without its file and its class, or `the command`."""
        separator = r"::| › " if re.search(r"::| › ", self.test) else r"[. ]"  # noqa: RUF001
        return re.split(separator, self.test)[-1] or "the command"

    def kind(self, call: Call) -> Kind:
        return call.link, self.name(call)

    def name(self, call: Call) -> str:
        return names.general_name(call, self.patterns)

    def effects_of(self, recording: Recording) -> Mapping[Target, Sequence[Effect]]:
        effects = effects_of(recording, self.background, self.patterns)
        return grouped((effect.target, effect) for effect in effects)

    def is_usual(self, call: Call) -> bool:
        """Whether the test got the kind of reply to a call that it gets without faults."""
        return bool(call.end) and not call.abandoned and (self.kind(call), call.status) in self._statuses

    def new_ids(self, recording: Recording) -> set[int]:
        """Return the ids that the command has chosen or been told in this run only."""
        return _ids(recording.own) - self._constant_ids

    def is_due(self, effect: Effect, accepted: Counter[Kind]) -> bool:
        """Whether a usual effect must follow, after the test's requests of these kinds have succeeded."""
        return self._needed[effect] <= accepted

    def cause(self, effect: Effect) -> Call | None:
        """Return the test's request that a usual effect follows; None if the test makes it itself."""
        if effect.root is not None and effect.root is effect.call:
            return None
        if self._is_awaited(effect):
            return effect.root
        return _last_before([call for call in self.last.own if call.write] or self.last.own, effect.time)

    def role(self, effect: Effect) -> Role:
        cause = self.cause(effect)
        return replace(
            Role.of(effect, self.last, self.name(cause) if cause else self.subject),
            is_awaited=self._is_awaited(effect),
            is_side_effect=cause is not None and bool(cause.name) and not cause.write,
            is_linked=effect.target in self._linked,
        )

    def siblings(self, effect: Effect) -> list[Role]:
        """Return the roles of all usual effects that have the same cause, in their order."""
        cause = self.cause(effect)
        distinct = {(other.target, other.call): other for other in self._needed}.values()
        same = [other for other in distinct if self.cause(other) is cause]
        return [self.role(other) for other in sorted(same, key=lambda other: other.time)]

    def _is_awaited(self, effect: Effect) -> bool:
        root = effect.root
        if root is None or root is effect.call:
            return root is not None
        if self.kind(root) not in self.awaiting[effect.target]:
            return False
        # Work in the background may happen to overlap with one of the test's polls.
        is_poll = not root.write and self.own_counts[-1][self.kind(root)] > len(self.usual[effect.target])
        return not (is_poll and any(call.write for call in self.last.own if call.start < effect.time))

    def _awaiting(self, target: Target) -> set[Kind]:
        return set.intersection(
            *(
                {self.kind(effect.root) for effect in effects[target] if effect.root}
                for effects in self.effects
            )
        )

    def _is_linked(self, target: Target) -> bool:
        return all(
            effect.call and ids.intersection(effect.call.ids)
            for ids, effects in zip(map(self.new_ids, self.runs), self.effects, strict=True)
            for effect in effects[target]
        )

    def _needs(self, target: Target) -> Iterable[tuple[Effect, Counter[Kind]]]:
        """Yield each usual effect on a target, with the requests that must succeed before it is due.

        If the runs have different numbers of an effect, all of them are due together.
        """
        usual = self.usual[target]
        for number, effect in enumerate(usual):
            needed = Counter[Kind]()
            for recording, effects in zip(self.runs, self.effects, strict=True):
                alike = effects[target]
                needed |= self._requests_before(recording, alike[number if len(alike) == len(usual) else -1])
            yield effect, needed

    def _requests_before(self, recording: Recording, effect: Effect) -> Counter[Kind]:
        before = [call for call in recording.own if call.start <= effect.time]
        relevant = [call for call in before if call.write or (effect.root and call.name == effect.root.name)]
        return Counter(map(self.kind, relevant or before))


def _ids(calls: Iterable[Call]) -> set[int]:
    return {id for call in calls for id in (*call.ids, *call.reply_ids)}


def _last_before(calls: Sequence[Call], time: float) -> Call | None:
    return next((call for call in reversed(calls) if call.start <= time), None)
