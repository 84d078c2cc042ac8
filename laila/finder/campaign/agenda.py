"""The systematic faults that are still to be tried, in this campaign and in those that continue it.

Its files name no path, no run and no machine, so that they work from a cache in another job. They have no
passwords either, because CI uploads them with the runs.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import re
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from laila.errors import BadConfig, LabError
from laila.finder.campaign.candidates import Candidate, stops_a_node
from laila.finder.campaign.outcome import Aim
from laila.lab.faults.schedule import format_schedule, schedule
from laila.lab.topology.passwords import Passwords
from laila.system.files.durable_files import replace_durably

DIRECTORY = "campaign-progress"
_FIRST_ROUND = 45
"""How many single faults are tried before any that a trial has suggested, so that every kind comes early."""
_SINGLES_PER_SECOND_FAULT = 2
"""After the first round, how many single faults are tried between two suggested ones."""


def file_name(topology: str, workloads: Sequence[str], passwords: Passwords) -> str:
    """Return the stem of the files that campaigns keep for a topology and its workloads."""
    words = passwords.hide_in([topology, *sorted(workloads)])  # a workload may be a command
    return re.sub(r"[^\w-]+", "-", "-".join(words))[:100]


class Agenda:
    """The candidates of one shard, and a file that lists those that have passed.

    Once all have been tried, the file becomes the record of a complete campaign. With `only_changed`, the candidates
    that have passed in that record are not tried again. Raises LabError if a file cannot be read.

    Attributes:
        patterns: For a command, the names of the calls with a varying word; None until they have been learned.
        unchanged: The number of candidates that the last complete campaign has tried.
        planned: All candidates so far, by name.
        inherited: The number of candidates that earlier campaigns have tried.
        may_grow: Whether races may still be admitted, so that the campaign is not complete when nothing is left.
    """

    def __init__(
        self,
        out: str | Path,
        name: str,
        shard: tuple[int, int] = (1, 1),
        *,
        only_changed: bool = False,
        passwords: Passwords | None = None,
    ) -> None:
        self._hide = functools.cache((passwords or Passwords()).hide)
        suffix = "" if shard[1] == 1 else f"-{shard[0]}-of-{shard[1]}"
        self.path = Path(out, DIRECTORY, f"{name}{suffix}.json")
        self._shard = shard
        self.planned: dict[str, Candidate] = {}
        self.inherited = 0
        self.unchanged = 0
        self.patterns: list[str] | None = None
        self._record = self.path.with_suffix(".complete.json")
        self._only_changed = only_changed
        self._passed_before: set[str] = set()
        """The names in the record. Like those in `_passed_earlier`, they have no passwords."""
        self._passed_earlier: set[str] = set()
        self._singles: deque[Candidate] = deque()
        self._suggested: deque[Candidate] = deque()
        self._taken = 0
        self._taken_at = Counter[str]()
        """How many of the suggested faults at each place have been taken."""
        self._tried: set[str] = set()
        self._passed: set[str] = set()
        self._discovered: list[Candidate] = []
        self.may_grow = False
        self._load()

    def begin(self, systematic: Iterable[Candidate]) -> None:
        """Plan this shard's part of the single faults, and what earlier campaigns have left."""
        self._plan((candidate for candidate in systematic if self._is_own(str(candidate))), self._singles)
        self._plan(self._discovered, self._suggested)
        self.inherited = len(self._tried)
        self.unchanged = sum(self._hide(name) in self._passed_before for name in self._tried)
        if not self.left:
            self._save()

    @contextmanager
    def growing(self) -> Iterator[None]:
        """Allow `admit`. If the block ends early, the campaign stays incomplete."""
        self.may_grow = True
        yield
        self.may_grow = False
        self._save()

    def admit(self, race: Candidate) -> bool:
        """Plan a race that a running test has just shown, and return whether it is open."""
        # Its version depends on the test that comes first, which may be another one in each shard.
        if self._is_own(race.place) and str(race) not in self.planned:
            self._plan([race], self._singles)
            self.inherited += str(race) in self._tried
            self.unchanged += self._hide(str(race)) in self._passed_before
        return self.is_open(race)

    def _is_own(self, name: str) -> bool:
        number, count = self._shard
        return zlib.crc32(name.encode()) % count == number - 1

    @property
    def has_tried_any(self) -> bool:
        """Whether this campaign has got further than the earlier ones, or had no need to."""
        return len(self._tried) > self.inherited or not self.left

    def is_open(self, candidate: Candidate) -> bool:
        """Whether a candidate belongs to this shard, and has not been tried."""
        return str(candidate) in self.planned and str(candidate) not in self._tried

    @property
    def is_shard(self) -> bool:
        return self._shard[1] > 1

    @property
    def has_record(self) -> bool:
        return self._record.exists()

    def add(self, candidates: Iterable[Candidate]) -> None:
        """Plan faults that a trial has suggested."""
        new = [candidate for candidate in candidates if str(candidate) not in self.planned]
        self._discovered += new
        self._plan(new, self._suggested)

    def take(self) -> Candidate | None:
        self._taken += 1
        is_their_turn = self._taken > _FIRST_ROUND and not self._taken % (_SINGLES_PER_SECOND_FAULT + 1)
        if self._singles and not (is_their_turn and self._suggested):
            return self._singles.popleft()
        if not self._suggested:
            return None
        # The places take turns. Otherwise all copies would wait at once for a call that does not come again.
        candidate = min(self._suggested, key=lambda candidate: self._taken_at[candidate.place])
        self._suggested.remove(candidate)
        self._taken_at[candidate.place] += 1
        return candidate

    def take_without_stop(self) -> Candidate | None:
        """Take a candidate that stops no node, ahead of its turn."""
        for queue in (self._singles, self._suggested):
            if candidate := next((waiting for waiting in queue if not stops_a_node((waiting.turn,))), None):
                queue.remove(candidate)
                return candidate
        return None

    def finish(self, candidate: Candidate, *, passed: bool) -> None:
        """Note that a candidate was tried. Unless it has passed, the next campaign tries it again."""
        self._tried.add(str(candidate))
        if passed:
            self._passed.add(str(candidate))
        self._save()

    def revoke(self, names: Iterable[str]) -> None:
        """Take back the passes of these candidates, so that the next campaign tries them again."""
        for name in names:
            self._passed.discard(name)
            self._passed_earlier.discard(self._hide(name))
        self._save()

    def _save(self) -> None:
        hide = self._hide
        passed = {*self._passed_earlier, *map(hide, self._passed)}
        # Names that differ only in a password become one, which has passed only if all have.
        passed -= {hide(name) for name in self.planned.keys() - self._passed} - self._passed_earlier
        path = self.path
        content: dict[str, object] = {
            "passed": sorted(passed),
            "discovered": list(map(self._saved_form, self._discovered)),
        }
        if not (self.left or self.may_grow):
            path = self._record
            content = {"passed": sorted((passed | self._passed_before) & set(map(hide, self.planned)))}
        patterns = self.patterns
        if any(hide(pattern) != pattern for pattern in patterns or ()):
            patterns = None  # the next campaign learns them again
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_durably(path, json.dumps({**content, "patterns": patterns}, indent=1).encode())
        if path != self.path:
            self.path.unlink(missing_ok=True)

    def _saved_form(self, candidate: Candidate) -> list[object]:
        """In the name of a call, `***` still matches. In that of a test it would not, so any test is then taken."""
        hide = self._hide
        tests = tuple(test for test in candidate.aim.tests if hide(test) == test)
        aim = dataclasses.replace(candidate.aim, tests=tests, within=hide(candidate.aim.within))
        return [
            hide(format_schedule((candidate.turn,))),
            candidate.kind,
            hide(candidate.place),
            dataclasses.astuple(aim),
        ]

    @property
    def left(self) -> list[Candidate]:
        return [candidate for name, candidate in self.planned.items() if name not in self._tried]

    def _plan(self, candidates: Iterable[Candidate], queue: deque[Candidate]) -> None:
        for candidate in candidates:
            saved = self._hide(str(candidate))
            if (
                str(candidate) in self._passed
                or saved in self._passed_earlier
                or saved in self._passed_before
            ):
                self._tried.add(str(candidate))
            elif str(candidate) not in self.planned and not candidate.is_race:
                queue.append(candidate)
            self.planned[str(candidate)] = candidate

    def _load(self) -> None:
        """Read what earlier campaigns have left. Raises LabError."""
        for path in (self._record, self.path):
            try:
                content = json.loads(path.read_bytes())
                passed = set(content["passed"])
                self.patterns = content["patterns"]
                if path == self.path:
                    self._passed_earlier = passed
                    self._discovered = [
                        Candidate(schedule(text)[0], kind, place, Aim(tuple(tests), *rest))
                        for text, kind, place, (tests, *rest) in content["discovered"]
                    ]
                elif self._only_changed:
                    self._passed_before = passed
            except FileNotFoundError:
                pass
            except (OSError, ValueError, LookupError, TypeError, BadConfig) as error:
                raise LabError(f"cannot continue from {path}: {error}; remove it to begin again") from error
