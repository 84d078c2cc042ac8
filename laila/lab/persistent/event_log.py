"""What has happened in a persistent lab, as a file of JSON lines that the recorder and the commands append to.

The events are those of a run's history, with `t` in seconds since the lab was created. A fault's have its journal id.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from typing import Any

from laila.lab.drivers.run_registry import Run
from laila.lab.faults import fault_journal
from laila.system.files.durable_files import closing

type Event = dict[str, Any]

FAULT = "fault"
HEAL = "heal"


class EventLog:
    """One process's access to the log. Each read takes only the lines that are new."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._path = run.path / "events.jsonl"
        self._events: list[Event] = []
        self._offset = 0

    def now(self) -> float:
        return round(time.time() - self._run.created, 3)

    def add(self, what: str, text: str, **fields: Any) -> None:
        """Append an event in one write, so that those of several processes do not mix. Raises OSError."""
        line = json.dumps({"t": self.now(), "what": what, "text": text, **fields})
        with closing(os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)) as file:
            os.write(file, f"{line}\n".encode())

    def events(self) -> list[Event]:
        """Return all events in the order of their times."""
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            file.seek(self._offset)
            whole_lines = file.read().rpartition(b"\n")[0]
            self._offset += len(whole_lines)
            for line in whole_lines.splitlines():
                with suppress(ValueError):  # an empty line, or one that a full disk has cut short
                    self._events.append(json.loads(line))
        return sorted(self._events, key=lambda event: event["t"])

    def note_healed(self) -> None:
        """Record the end of each fault that has left the journal, whichever process has healed it."""
        unhealed = [fault for fault in self.faults() if fault["open"]]
        active = {entry.id for entry in fault_journal.open_entries(self._run)}
        for fault in (fault for fault in unhealed if fault["id"] not in active):
            self.add(HEAL, f"{fault['spec']} is over", id=fault["id"])

    def faults(self) -> list[dict[str, Any]]:
        """Return the faults in the form of `FaultRecord.to_dict`. One that is active lasts until now."""
        now = self.now()
        faults: dict[str, dict[str, Any]] = {}
        for event in self.events():
            if event["what"] == FAULT:
                faults[event["id"]] = {
                    **{key: event[key] for key in ("id", "nodes", "injected", "proof")},
                    "spec": event["text"],
                    "what": event["kind"],
                    "from": event["t"],
                    "to": now,
                    "healed": now,
                    "proof_of_healing": "not while the lab ran",
                    "open": True,
                }
            elif event["what"] == HEAL and faults[event["id"]]["open"]:
                end = {"to": event["t"], "healed": event["t"], "open": False}
                faults[event["id"]] |= {**end, "proof_of_healing": "yes, but not measured"}
        return list(faults.values())
