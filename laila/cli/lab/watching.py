"""The commands that show a persistent lab: `status`, `logs`, `ui` and `env`, and its recorder."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, replace

from laila.cli.lab.output import print_result
from laila.cli.lab.status_text import status_text
from laila.cli.output import show
from laila.errors import BadConfig, LailaError
from laila.lab.drivers import run_registry
from laila.lab.drivers.run_registry import Run
from laila.lab.persistent import recorder
from laila.lab.persistent.merged_logs import Line, MergedLogs
from laila.lab.persistent.view import LabView, Probe, look
from laila.lab.run import persistent_labs
from laila.lab.run.signals import interruptible
from laila.promises import SYSTEM_NAME
from laila.system.display import terminal
from laila.system.display.formatting import plain_log
from laila.system.files.durable_files import replace_durably

_CLEAR_SCREEN = "\x1b[H\x1b[2J"


def find(options: argparse.Namespace) -> Run:
    """Return the lab that a command means. It gets a recorder if it has none, as after a reboot."""
    run = persistent_labs.find(options.run_id)
    recorder.ensure_running(run)
    return run


@contextmanager
def probing(run: Run) -> Iterator[Probe]:
    from laila.promises.status import LailaProbe  # the other commands need no HTTP client

    kind = LailaProbe if run.topology.get("system") == SYSTEM_NAME else Probe
    with persistent_labs.attached(run) as driver, closing(kind(driver)) as probe:
        yield probe


@contextmanager
def _until_interrupted(run: Run) -> Iterator[None]:
    """Ctrl-C is the ordinary end of a command that runs on, and so is the end of its lab."""
    try:
        with suppress(KeyboardInterrupt), interruptible():
            yield
    except LailaError:
        if not persistent_labs.is_ending(run):
            raise
    if persistent_labs.is_ending(run):
        terminal.write("laila lab: the lab was removed", sys.stderr)


def record(options: argparse.Namespace) -> None:
    with probing(run_registry.load(options.run_id)) as probe:
        recorder.record(probe)


def status(options: argparse.Namespace) -> None:
    run = find(options)
    with probing(run) as probe:
        if not options.watch:
            view = _with_lasting_pages(run, look(probe))
            print_result(options, asdict(view), status_text(view))
            return
        with _until_interrupted(run):
            _watch(probe, as_json=options.json)


def _with_lasting_pages(run: Run, view: LabView) -> LabView:
    """On Kubernetes, this process reaches the pages through port forwards that end with it."""
    if run.driver != "kubernetes" or run.state != "persistent":
        return view
    pages = recorder.addresses(run)["pages"]
    return replace(view, nodes=[replace(node, page=pages.get(node.name, "")) for node in view.nodes])


def _watch(probe: Probe, *, as_json: bool) -> None:
    """Redraw a terminal every second. Anything else gets the status again whenever it has changed."""
    is_screen = sys.stdout.isatty() and not as_json
    before = None
    while probe.driver.run.path.exists():
        view = look(probe)
        timeless = replace(view, seconds=0, faults=[replace(one, seconds_left=None) for one in view.faults])
        if is_screen:
            sys.stdout.write(_CLEAR_SCREEN)
            terminal.write(status_text(view), sys.stdout)
        elif timeless != before and as_json:
            show(asdict(view))
        elif timeless != before:
            terminal.write(f"{status_text(view)}\n", sys.stdout)
        sys.stdout.flush()
        before = timeless
        time.sleep(recorder.INTERVAL)


def logs(options: argparse.Namespace) -> None:
    with persistent_labs.attached(find(options)) as driver:
        merged = MergedLogs(driver, options.names)
        if options.follow:
            with _until_interrupted(driver.run):
                _print_lines(merged.follow(), merged.names, as_json=options.json)
        elif len(options.names) != 1:
            _print_lines(merged.read(), merged.names, as_json=options.json)
        else:
            (name,) = options.names
            text = driver.logs(name) if name in driver.topology.all_names else driver.other_logs()[name]
            if options.json:
                show({"node": name, "text": text.decode(errors="replace")})
            else:
                sys.stdout.write(plain_log(text))


def _print_lines(lines: Iterable[Line], names: list[str], *, as_json: bool) -> None:
    width = max(map(len, names))
    for line in lines:
        if as_json:
            show(line._asdict())
        else:
            print(f"{line.time[11:23]:12} {line.node:{width}} | {line.text}")
        sys.stdout.flush()


def ui(options: argparse.Namespace) -> None:
    from laila.lab.persistent.server import LiveServer

    if not 0 <= options.port <= 65535:
        raise BadConfig(f"--port must be between 0 and 65535, not {options.port}")
    run = find(options)
    with probing(run) as probe, closing(LiveServer(probe, options.port)) as server, _until_interrupted(run):
        print_result(options, {"url": server.url}, f"page: {server.url}\nCtrl-C ends the page, not the lab")
        sys.stdout.flush()
        server.serve_while_lab_exists()


def environment(options: argparse.Namespace) -> None:
    from laila.promises.status import LailaProbe

    run = find(options)
    with probing(run) as probe:
        if not isinstance(probe, LailaProbe):
            raise BadConfig("this lab has no laila nodes; `laila lab status` shows the addresses of its own")
        address, credential = probe.way_in(recorder.addresses(run)["entrances"])
    file = run.path / "credential"
    replace_durably(file, f"{credential}\n".encode(), 0o600)
    variables = {"LAILA_STORE": address, "LAILA_SECRET_FILE": os.fspath(file)}
    if options.json:
        show(variables)
    else:
        print("\n".join(f"export {name}={shlex.quote(value)}" for name, value in variables.items()))
