"""Judges what the user's own services did during a check, beside the nodes.

A service may exit when the nodes are away: `laila lock` does so on purpose. So only an exit that no fault can explain
fails the check. The verdict names the others, and what laila's commands have complained of in the services' logs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from laila.lab.drivers.deployment import Crash, Deployment
from laila.promises.session import LailaSession
from laila.system.display.formatting import plain
from laila.system.grouping import grouped

AFTERMATH = 10.0
"""Seconds after the end of a fault in which it may still make a service exit."""
_COMPLAINT = re.compile(r"^(?:\S+Z )?laila: (?!waiting for |acquired lock )(.+)", re.MULTILINE)
"""A line of a `laila` command on standard error, after the engine's timestamp, unless it only reports progress."""
_MAX_QUOTED = 300


def services_kept_running(session: LailaSession) -> str:
    """No application has exited with an error while the nodes were undisturbed."""
    deployment = session.driver.require(Deployment)
    crashes = deployment.crashes()
    began = session.history.began
    faults = [(began + fault["from"], began + fault["healed"]) for fault in session.context.trial.faults]
    disturbances = [*faults, *deployment.outages()]

    def is_explained(crash: Crash) -> bool:
        return any(start <= crash.at <= end + AFTERMATH for start, end in disturbances)

    if unexplained := [plain(str(crash)) for crash in crashes or () if not is_explained(crash)]:
        session.fail(f"with no fault active, {unexplained[0]}", unexplained[1:])
    remarks = [
        f"during a fault, {plain(str(group[-1]))}{_times(len(group))}"
        for group in grouped((crash.title, crash) for crash in crashes or ()).values()
    ]
    remarks += _complaints(session)
    if crashes is None:
        remarks.append("not covered: whether your services kept running after their start")
    session.caveats += [remark[0].upper() + remark[1:] for remark in remarks]
    return "; ".join(remarks) or "none exited with an error"


def _complaints(session: LailaSession) -> Iterator[str]:
    driver = session.driver
    logs = driver.other_logs() | {
        node.name: driver.logs(node.name) for node in driver.topology.nodes if node.application
    }
    for service, log in sorted(logs.items()):
        if found := _COMPLAINT.findall(log.decode("utf-8", "replace")):
            said = plain(found[-1].strip()[:_MAX_QUOTED])
            yield f"a laila command in the service {service} said: {said}{_times(len(found))}"


def _times(count: int) -> str:
    return f" ({count} times in all)" if count > 1 else ""
