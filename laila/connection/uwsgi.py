"""Ends the threads of connections before uWSGI forks its workers.

uWSGI loads the application, gives up the GIL, and forks in C without any hook. If another thread holds the GIL at that
moment, the worker waits for it for ever. The last Python code before that is the import of the application, which is
the outermost frame, or under pyuwsgi the one above its launcher. So a profile function waits for that frame's return.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable
from types import FrameType

from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.deadlines import GRACE


def rest_before_fork(rest: Callable[[], object]) -> None:
    """Call `rest` and let laila's threads end, once uWSGI's master has loaded the application. Elsewhere do nothing."""
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    if worker_id is None or worker_id() != 0 or threading.current_thread() is not threading.main_thread():
        return
    if sys.getprofile() is not None:  # an earlier call has set it, or the program is being profiled
        return

    launcher = None
    if "pyuwsgi" in sys.modules:
        *_, (launcher, _) = traceback.walk_stack(sys._getframe())

    def on_event(frame: FrameType, event: str, _argument: object) -> None:
        if event == "return" and frame.f_back is launcher:
            sys.setprofile(None)
            rest()
            _await_threads()

    sys.setprofile(on_event)


def _await_threads() -> None:
    until = SYSTEM.now() + GRACE
    for thread in threading.enumerate():
        if thread.name.startswith("laila-"):
            thread.join(until - SYSTEM.now())
