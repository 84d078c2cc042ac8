"""The three entry points. Each is imported only when it is asked for, since a zip file is compiled at every start."""

from __future__ import annotations

import sys
from importlib import import_module

from laila.lab.remote.program import FAULT_AGENT, PROCESS_AGENT, SUPERVISOR

MODULES = {SUPERVISOR: "supervisor", FAULT_AGENT: "fault_agent.main", PROCESS_AGENT: "process_agent"}

if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in MODULES:
        sys.exit(f"the first argument must be one of {', '.join(MODULES)}")
    sys.exit(import_module(f"laila.lab.remote.{MODULES[sys.argv[1]]}").main(sys.argv[2:]))
