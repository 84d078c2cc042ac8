"""Judges what the user's own services did during a check, beside the nodes.

A service may exit when the nodes are away: `laila lock` does so on purpose. So only an exit that no fault can explain
fails the check. A service that has exited during a fault is watched until it has outlived that run, undisturbed. The
verdict names such exits, and what laila's commands have complained of in the services' logs.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence

from laila.lab.drivers.deployment import Crash, Deployment
from laila.promises.session import LailaSession
from laila.system.display.formatting import plain
from laila.system.grouping import grouped
from laila.system.runtime.concurrency import wait_until

WATCH = 22.0
"""Seconds for which the services of a check with faults run before the lab restarts them. Periodic work needs time."""
AFTERMATH = 10.0
"""Seconds after the end of a fault in which it may still make a service exit."""
_LONGEST_RUN = 30.0
"""The most seconds for which the lab waits whether an exit repeats itself."""
_COMPLAINT = re.compile(r"^(?:\S+Z )?laila: (?!waiting for |acquired lock )(.+)", re.MULTILINE)
"""A line of a `laila` command on standard error, after the engine's timestamp, unless it only reports progress."""
_MAX_QUOTED = 300


def services_kept_running(session: LailaSession) -> str:
    """No application has exited with an error while the nodes were undisturbed."""
    began = session.history.began
    faults = [(began + fault["from"], began + fault["healed"]) for fault in session.context.trial.faults]
    up_at = session.services_up_at
    until = up_at + WATCH if faults else 0.0
    crashes = require_no_crash(session, 0.0, "with no fault active", faults, until)
    remarks = [
        f"During a fault, {plain(str(group[-1]))}{_times(len(group))}"
        for group in grouped((crash.title, crash) for crash in crashes).values()
    ]
    remarks += _complaints(session)
    session.remarks += remarks
    session.not_covered.append(
        f"what your services do later than {time.monotonic() - up_at:.0f} s after their start"
    )
    if not faults:
        session.not_covered.append("restarts, new containers and a reboot, because this run has no faults")
    return (
        "none exited by itself, but see the remarks after the verdict"
        if remarks
        else "none exited with an error"
    )


def require_no_crash(
    session: LailaSession,
    since: float,
    when: str,
    disturbances: Sequence[tuple[float, float]] = (),
    until: float = 0.0,
) -> list[Crash]:
    """Fail if a service has crashed `since` a time, or does so `until` another. Returns the crashes that are excused.

    `disturbances` has the start and the end of everything that excuses a crash.
    """
    deployment = session.driver.require(Deployment)

    def crashes(*, excused: bool) -> list[Crash]:
        return [
            crash
            for crash in deployment.crashes()
            if crash.at >= since
            and excused == any(start <= crash.at <= end + AFTERMATH for start, end in disturbances)
        ]

    def is_over(unexcused: list[Crash]) -> bool:
        ends = [until]
        if uptimes := [crash.uptime for crash in crashes(excused=True)]:
            calm_from = max(end for _, end in disturbances) + AFTERMATH
            ends.append(calm_from + min(max(uptimes) + 1, _LONGEST_RUN))
        return bool(unexcused) or time.monotonic() >= max(ends)

    session.set_status("watching your services")
    found = wait_until(
        lambda: crashes(excused=False), WATCH + AFTERMATH + _LONGEST_RUN, interval=0.1, done=is_over
    )
    if unexcused := [plain(str(crash)) for crash in found]:
        session.fail(f"{when}, {unexcused[0]}", unexcused[1:])
    return crashes(excused=True)


def _complaints(session: LailaSession) -> Iterator[str]:
    driver = session.driver
    logs = driver.other_logs() | {
        node.name: driver.logs(node.name) for node in driver.topology.nodes if node.application
    }
    for service, log in sorted(logs.items()):
        if found := _COMPLAINT.findall(log.decode("utf-8", "replace")):
            said = plain(found[-1].strip()[:_MAX_QUOTED])
            yield f"A laila command in {service} reported a problem{_times(len(found))}: {said}"


def _times(count: int) -> str:
    return f" ({count} times in all)" if count > 1 else ""
