"""The lab's step with late renames, on a real NFS server. Runs in the guest."""

import sys
from dataclasses import replace

from laila.lab.report.result import RunVerdict
from laila.lab.run.lab import LabController
from laila.lab.run.plan import RunOptions, plan_check
from laila.promises.file_server.system import file_server

if __name__ == "__main__":
    topology, plan = plan_check(file_server(2, "nfs"))
    plan = replace(plan, steps=tuple(step for step in plan.steps if step.key == "late"))
    with LabController(topology, RunOptions(driver="process")) as lab:
        result = lab.run(plan, last=True)
    for step in result.steps:
        print(step.state, step.key, step.detail, *step.evidence)
    sys.exit(result.verdict is not RunVerdict.OK)
