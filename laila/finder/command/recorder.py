"""Makes recordings from the calls that the relays see and the rows that the databases commit."""

from __future__ import annotations

import itertools
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from laila.finder.command.program import Launcher
from laila.finder.command.row_log import Entry, RowLog
from laila.finder.effects.recording import Background, CommandRun, Recording, root_indexes
from laila.lab.drivers.interception import Samples
from laila.lab.remote.calls import Call
from laila.lab.remote.recording import ids_in

_MAX_QUIET_WAIT = 5.0


class Recorder:
    """Records the current nodes of a lab.

    Attributes:
        background: The work of the system while no command runs, once that is known.
        keeps_history: Whether the changes of earlier recordings stay in `rows`, so that they can be undone.
    """

    def __init__(self, launcher: Launcher, *, shows_values: bool = False) -> None:
        self._launcher = launcher
        self.lab = launcher.lab
        self.rows = RowLog(self.lab, shows_values=shows_values)
        self.background = Background()
        self.keeps_history = False
        self._expected: dict[frozenset[int], float] = {}
        """The ids of late writes that have not come, each with the time since which they are expected."""

    @contextmanager
    def recording(self) -> Iterator[None]:
        self.rows.watch()
        self._note_arrivals(())
        if not self.keeps_history:
            self.rows.entries.clear()
        with self.lab.interception.recording(everything=True) as samples, self.rows.gated(at_writes=True):
            yield
        self._note_arrivals(samples.calls.values())

    def expect(self, ids: frozenset[int]) -> None:
        """Watch from now on for a write with one of these ids, also during and between later recordings."""
        self._expected[ids] = time.time()

    def has_arrived(self, ids: frozenset[int]) -> bool:
        return ids not in self._expected

    def _note_arrivals(self, calls: Collection[Call]) -> None:
        """Stop expecting the late writes that have come. An attempt counts too, since a later fault may have hit it."""
        for ids, since in list(self._expected.items()):
            attempts = (call.ids for call in calls if call.write and call.start > since)
            new_rows = (entry.change.new for entry in self.rows.entries if entry.masked.time > since)
            rows = (ids_in(ascii(value).encode()) for row in new_rows if row for value in row.values.values())
            if any(map(ids.intersection, itertools.chain(attempts, rows))):
                del self._expected[ids]

    def result(self, run: CommandRun) -> Recording:
        """Return what has been recorded since a run began."""
        self.rows.collect()
        return self.assemble(run, self.lab.interception.recorded_so_far(), self.rows.entries)

    def assemble(self, run: CommandRun, samples: Samples, entries: Sequence[Entry]) -> Recording:
        calls = tuple(call for call in samples.ordered() if call.start >= run.start)
        changes = tuple(entry.masked for entry in entries if entry.masked.time >= run.start)
        gaps = self.rows.gaps(samples.ordered())
        watched = tuple(node for node in self.rows.nodes if node not in gaps)
        return Recording(run, calls, self.root_indexes(calls), changes, watched, samples.gaps, gaps)

    def root_indexes(self, calls: Sequence[Call]) -> tuple[int, ...]:
        return root_indexes(calls, self.lab.topology.test_name, self._launcher.test_hosts, self.background)

    def observe_idle(self, seconds: float) -> None:
        """Learn the `background`."""
        with self.recording():
            start = time.time()
            time.sleep(seconds)
            self.background = Background(self.result(CommandRun(start, time.time())))

    def wait_until_quiet(self, seconds: float) -> None:
        """Wait until the nodes have written nothing for this long, but not for ever."""
        began = time.time()
        last = began
        while (left := min(last + seconds, began + _MAX_QUIET_WAIT) - time.time()) > 0:
            time.sleep(left)
            calls = self.lab.interception.recorded_so_far().calls.values()
            work = (call for call in calls if not (call.empty or self.background.explains(call)))
            last = max([last, *(call.start for call in work if call.write or not call.name)])
