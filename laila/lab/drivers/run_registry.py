"""The registry of the labs on this machine: one small directory per run, written before anything is started.

`<home>/<run-id>/run.json` records the run's controller, driver and topology, and what the driver needs to find its
nodes. This lets other commands (`laila lab status`, `down`, `gc`) find them even after the controller was killed. The
process driver keeps its nodes' files in the same directory. `<home>` is $LAILA_LAB_HOME, $XDG_STATE_HOME/laila/lab or
~/.local/state/laila/lab, whichever is defined first.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import json
import os
import secrets
import shutil
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.process_id import ProcessId
from laila.system.files.durable_files import TEMPORARY, add_name, closing, replace_durably
from laila.system.files.paths import expanded, local_path
from laila.system.tables import build

_RUN_IDS = f"{'[0-9]' * 8}-{'[0-9]' * 6}-{'[0-9a-f]' * 8}"


def home() -> Path:
    """Return the registry's directory, creating it with owner-only access if necessary."""
    if chosen := os.environ.get("LAILA_LAB_HOME"):
        path = local_path(chosen, "LAILA_LAB_HOME")
    else:
        state = os.environ.get("XDG_STATE_HOME")
        path = (
            Path(state or expanded("~/.local/state", "set LAILA_LAB_HOME to a directory")) / "laila" / "lab"
        )
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise BadConfig(
            f"cannot register a run in {path}: {error.strerror}; set LAILA_LAB_HOME to a directory"
        ) from error
    return path


def home_id(*, make: bool = False) -> str:
    """Return the random id that labels this registry's objects in a shared cluster; empty if none has been created."""
    path = home() / "id"
    if make and not path.exists():
        fresh = home() / f".id-{secrets.token_hex(8)}"
        fresh.write_text(secrets.token_hex(16))
        add_name(fresh, path)  # unless another process has created it first
        fresh.unlink()
    return path.read_text().strip() if path.exists() else ""


def new_run_id() -> str:
    """Return a unique id that sorts by time, such as `20250131-142501-9f3a61c2`."""
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{secrets.token_hex(4)}"


@dataclass(frozen=True, slots=True)
class Run:
    """A registered run. `mode` is check or up. `state` is working, or persistent if it may outlive its controller."""

    run_id: str
    driver: str
    topology: Mapping[str, Any]
    mode: str
    controller: ProcessId
    state: str = "working"
    created: float = field(default_factory=time.time)
    facts: Mapping[str, Any] = field(default_factory=dict)
    """What the driver needs to find its nodes again."""

    @property
    def path(self) -> Path:
        return home() / self.run_id

    @property
    def abandoned(self) -> bool:
        """Whether the controller has exited although the run is not persistent."""
        return self.state == "working" and self.controller.here and not self.controller.alive

    def save(self) -> None:
        """Write the record atomically."""
        text = json.dumps(dataclasses.asdict(self), indent=1)
        with _locked(home(), fcntl.LOCK_SH):  # `sweep` must not see the directory without a record
            self.path.mkdir(mode=0o700, exist_ok=True)
            replace_durably(self.path / "run.json", text.encode(), 0o600)

    @contextlib.contextmanager
    def locked(self) -> Iterator[bool]:
        """Exclude other processes that lock this run. Yields whether it is still registered."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(FileNotFoundError):
                stack.enter_context(_locked(self.path, fcntl.LOCK_EX))
            yield self.path.exists()

    def forget(self) -> None:
        """Remove the record and all other files in the run's registry directory."""
        shutil.rmtree(self.path, ignore_errors=True)
        if self.path.exists():
            raise LabError(f"cannot remove {self.path}; remove it manually")


def load(run_id: str) -> Run:
    """Return the run with this id. Raises BadConfig, listing the known runs, if there is none."""
    path = home() / run_id / "run.json"
    if "/" in run_id or not path.is_file():
        known = ", ".join(run.run_id for run in runs()) or "none"
        raise BadConfig(f"no lab {run_id!r} on this machine; known labs: {known}")
    return _read(path)


def runs() -> list[Run]:
    """Return all registered runs, oldest first, skipping unreadable records."""
    runs = []
    for path in sorted(home().glob("*/run.json")):
        try:
            runs.append(_read(path))
        except LabError:
            continue
    return runs


def sweep() -> None:
    """Remove the directories of runs that were killed before their first record was complete, and so started nothing.

    Does nothing while another process is saving a record.
    """
    with _locked(home(), fcntl.LOCK_EX | fcntl.LOCK_NB) as locked:
        for path in home().glob(_RUN_IDS) if locked else ():
            with contextlib.suppress(OSError):  # the run may be ending right now
                if all(file.match(f"run.json.*{TEMPORARY}") for file in path.iterdir()):
                    shutil.rmtree(path)


@contextlib.contextmanager
def _locked(path: Path, operation: int) -> Iterator[bool]:
    """Hold a flock on a directory. Yields False if the lock is taken or not supported."""
    with closing(os.open(path, os.O_RDONLY | os.O_DIRECTORY)) as directory:
        try:
            fcntl.flock(directory, operation)
            locked = True
        except OSError:
            locked = False
        yield locked


def _read(path: Path) -> Run:
    try:
        return build(Run, json.loads(path.read_text(encoding="utf-8")), "it")
    except (OSError, ValueError, TypeError) as error:
        raise LabError(f"{path} is damaged: {error}; if that run is over, remove {path.parent}") from error


def make_persistent(run: Run) -> Run:
    """Mark a run as persistent, so that `laila lab gc` leaves it alone. Returns the updated record."""
    persistent = dataclasses.replace(run, state="persistent")
    persistent.save()
    return persistent
