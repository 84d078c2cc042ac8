"""The report that `laila lab down` leaves: the faults, the restarts and the logs. Nothing is judged."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from laila.errors import LailaError
from laila.lab.drivers.base import Driver
from laila.lab.persistent.event_log import EventLog
from laila.lab.persistent.pages import page, timeline
from laila.lab.persistent.recorder import Recorder
from laila.lab.persistent.view import Probe, look
from laila.lab.report import run_folder


def write_report(probe: Probe, out: str) -> Path:
    """Write the report into a new directory below `out`, and return its page. Raises BadConfig if it cannot."""
    driver = probe.driver
    directory = run_folder.make(out, f"{driver.run.run_id}-down-{time.strftime('%H%M%S', time.gmtime())}")
    log = EventLog(driver.run)
    recorder = Recorder(log)
    try:
        recorder.note(look(probe))
    except LailaError as error:  # a lab that is broken must still be removable
        recorder.note_blindness(str(error))
    with run_folder.errors_as_bad_config(directory):
        run_folder.save_logs(directory, driver)
        data = driver.passwords.hide_in(_data(driver, log, directory))
        report = directory / run_folder.REPORT
        report.write_text(page("record.html", data), encoding="utf-8")
    return report


def _data(driver: Driver, log: EventLog, directory: Path) -> dict[str, Any]:
    logs = sorted(f"logs/{file.name}" for file in (directory / "logs").iterdir())
    drawn = timeline(driver.topology, log)
    for lane in drawn["lanes"]:
        for file in {f"logs/{lane['name']}.log", f"logs/{lane['name']}.service.log"}.intersection(logs):
            lane["log"] = file
    return {
        **drawn,
        "run_id": driver.run.run_id,
        "driver": driver.name,
        "topology": driver.topology.name,
        "when": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(driver.run.created)),
        "events": log.events(),
        "logs": logs,
    }
