"""Find, attach to and remove persistent labs, and clean up abandoned runs for `laila lab gc`."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab import drivers
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver
from laila.lab.drivers.process_id import ProcessId
from laila.lab.drivers.watchdog import Watchdog
from laila.lab.faults import fault_journal, healing
from laila.lab.remote import supervisor
from laila.lab.run import topology_file
from laila.lab.run.signals import uninterruptible
from laila.lab.topology import NodeSpec, Topology
from laila.system.files.durable_files import replace_durably
from laila.system.runtime.concurrency import wait_until

BACKGROUND = "LAILA_LAB_BACKGROUND"
"""The variable that has the id of a lab, in the processes that serve it between two commands."""
_UNRECORDED = Topology("unrecorded", (NodeSpec("node"),))
"""Stands in for the topology of a run without a record. Removing a run needs only its labels."""
_ON_ENGINE = ("docker", "compose")
_PASSWORDS = "passwords.json"
_ENDING = "ending"
_EXIT_TIMEOUT = 60.0
"""Seconds that a dying controller may still exist after its watchdog has noticed."""


def find(run_id: str | None) -> run_registry.Run:
    """Return the lab with this id, or else the only persistent lab. Raises BadConfig if there is not exactly one."""
    if run_id is not None:
        return run_registry.load(run_id)
    persistent = [run for run in run_registry.runs() if run.state == "persistent"]
    if len(persistent) == 1:
        return persistent[0]
    if not persistent:
        raise BadConfig("no persistent lab is running on this machine; start one with `laila lab up`")
    raise BadConfig(
        f"several persistent labs are running; choose one with --run: {', '.join(run.run_id for run in persistent)}"
    )


def attached(run: run_registry.Run) -> closing[Driver]:
    """Return a context manager for the driver of a run that another command, or another version, started."""
    driver = drivers.make(run, topology_file.from_dict(dict(run.topology), others=True))
    with suppress(FileNotFoundError):
        driver.passwords.take_over(json.loads((run.path / _PASSWORDS).read_bytes()))
    return closing(driver)


def save_passwords(driver: Driver) -> None:
    """Keep what a report must hide for later commands, which read neither the user's files nor the same variables."""
    replace_durably(driver.run.path / _PASSWORDS, json.dumps(driver.passwords.to_dict()).encode(), 0o600)


def down(run: run_registry.Run) -> None:
    """Remove a lab. Raises LabError, listing what could not be removed."""
    with attached(run) as driver, uninterruptible():
        (run.path / _ENDING).touch()
        if left := _end(driver):
            raise LabError(f"could not remove {', '.join(left)}; try again")


def is_ending(run: run_registry.Run) -> bool:
    """Whether `down` has begun to remove the lab, or has done so."""
    return (run.path / _ENDING).exists() or not run.path.exists()


def end_background(run: run_registry.Run) -> None:
    """End the lab's recorder, and the commands that wait to heal a fault."""
    supervisor.end(lambda: supervisor.marked((BACKGROUND, run.run_id)))


def _end(driver: Driver) -> list[str]:
    end_background(driver.run)
    return healing.end(driver)


@dataclass(frozen=True, slots=True)
class Collected:
    """The result of `gc` for one run."""

    run_id: str
    driver: str
    left: tuple[str, ...]
    healed: tuple[str, ...] = ()
    """Faults that were healed in a persistent lab."""


def collect(*, everything: bool = False) -> list[Collected]:
    """Remove the runs whose controller has died, except persistent labs. With `everything`, remove those too.

    In a persistent lab, heals the faults whose controller has died. Runs without a record are found by the labels on
    their containers and namespaces; those that another machine started are left alone. A controller inside a container
    of the same engine, such as a CI job, counts as dead once that container has exited.
    """
    run_registry.sweep()
    done: list[Collected] = []
    runs = list(labelled())
    job_ended = other_jobs()  # afterwards, so that it knows the job of each run that was found

    def abandoned(run: run_registry.Run) -> bool:
        return run.state == "working" and job_ended.get(run.run_id, run.abandoned)

    for run in run_registry.runs():
        alive = not job_ended[run.run_id] if run.run_id in job_ended else run.controller.alive
        gone = abandoned(run) or (everything and not (run.state == "working" and alive))
        if gone or run.state == "persistent":
            done += _collected_once(run) if gone else _collected(run, gone=False)
    orphans = {run.run_id for run in runs if abandoned(run) and (run.mode == "check" or everything)}
    orphans -= {run.run_id for run in run_registry.runs()} | {result.run_id for result in done}
    # Listed again, because a controller may have removed its run and ended since the first time.
    for run in labelled() if orphans else ():
        if run.run_id in orphans:
            done += _collected(run)
    return done


def collect_abandoned(driver: str) -> list[Collected]:
    """Remove this user's runs whose controller was killed, before another run of a driver begins.

    Their services keep running. Those on other machines are left to runs of their own driver, which can reach them.
    """
    drivers_here = {driver, "process", *(_ON_ENGINE if driver in _ON_ENGINE else ())}
    abandoned = [run for run in run_registry.runs() if run.abandoned and run.driver in drivers_here]
    job_ended = other_jobs() if abandoned else {}  # this process cannot see a controller in another container
    return [result for run in abandoned if job_ended.get(run.run_id, True) for result in _collected_once(run)]


def start_watchdog(run_id: str) -> Watchdog:
    """Remove a run if this process, its controller, dies before it has closed the result."""
    program = f"from {__name__} import collect_after_crash; collect_after_crash({run_id!r})"
    return Watchdog([sys.executable, "-P", "-c", program])


def collect_after_crash(run_id: str) -> None:
    """Remove one run as `collect` would. If that fails, its record stays for `laila lab gc`."""
    run = run_registry.load(run_id)
    if wait_until(lambda: run.abandoned, _EXIT_TIMEOUT):
        _collected_once(run)


def _collected_once(run: run_registry.Run) -> list[Collected]:
    """Remove a registered run, or wait while its watchdog or another `gc` does so."""
    with run.locked() as registered:
        return _collected(run) if registered else []


def _collected(run: run_registry.Run, gone: bool = True) -> list[Collected]:
    """Remove an abandoned run (`gone`), or else heal its orphaned faults. Empty if there was nothing to do.

    An error becomes part of the result, so that the other runs are still collected.
    """
    orphaned: list[fault_journal.JournalEntry] = []
    healed: tuple[str, ...] = ()
    try:
        if not gone and not (orphaned := fault_journal.orphans(run)):
            return []
        with attached(run) as driver:
            left = _end(driver) if gone else healing.heal_all(driver, [entry.id for entry in orphaned])
        if not gone:
            still_open = {entry.id for entry in fault_journal.open_entries(run)}
            healed = tuple(entry.spec for entry in orphaned if entry.id not in still_open)
    except LabError as error:
        left = [str(error)]
    except Exception as error:  # a damaged record, or one of another version
        left = [f"the run recorded in {run.path} cannot be undone: {type(error).__name__}: {error}"]
    return [Collected(run.run_id, run.driver, tuple(left), healed)]


def labelled() -> Iterator[run_registry.Run]:
    """Find runs by the labels on their containers and namespaces, including runs that have no record here.

    Searches this machine's engine and the kubeconfig's cluster, and skips either if it does not respond.
    """
    for driver, source in (("docker", _containers), ("kubernetes", _namespaces)):
        try:
            run_ids, facts = source()
        except LabError:
            continue
        for run_id, mode, controller in run_ids:
            if (process := ProcessId.from_text(controller)) is not None:
                yield run_registry.Run(run_id, driver, _UNRECORDED.to_dict(), mode, process, facts=facts)


Labels = tuple[list[tuple[str, str, str]], dict[str, Any]]
"""The id, mode and controller of each run, and the facts by which their driver finds them."""


def _containers() -> Labels:
    from laila.lab.drivers.docker import engine

    with closing(engine.connect(timeout=10)) as client:
        return engine.labelled_runs(client), {}


def other_jobs() -> dict[str, bool]:
    """Return the runs that other containers control, and whether each controller is gone; empty without an engine."""
    from laila.lab.drivers.docker import engine

    try:
        with closing(engine.connect(timeout=10)) as client:
            return engine.runs_of_other_jobs(client)
    except LabError:
        return {}


def _namespaces() -> Labels:
    home = run_registry.home_id()
    if not home:
        return [], {}  # this machine has never created a namespace
    from laila.lab.drivers.kubernetes import namespace
    from laila.lab.drivers.kubernetes.cluster import Cluster

    with closing(Cluster()) as cluster:
        runs = list(namespace.labelled_runs(cluster.namespaces(namespace.RUN_LABEL), home))
        return runs, {"context": cluster.context, "kubeconfig": cluster.paths()}
