"""One program that does something to the members of a store, says so line by line, and may be killed at any of them.

    python -m tests.stores.replicated.changing open|add|add-halfway|remove|replace|resume PLACES [WHERE [WHERE]]

PLACES is a list with commas. Each line on stdout is a JSON list: ["told", words], ["done", store, number, places] or
["failed", kind, words]. `add-halfway` waits under the joint membership until it is killed.
"""

from __future__ import annotations

import json
import sys
import warnings

from laila.errors import LailaError
from laila.stores.replicated.members.bootstrap import MembershipDiffers
from laila.stores.replicated.store import ReplicatedStore


def say(*message: object) -> None:
    print(json.dumps(message), flush=True)


def report(message: str) -> None:
    say("told", message)


def report_halfway(message: str) -> None:
    report(message)
    if message.startswith("copying"):
        sys.stdin.readline()


def main(what: str, places: str, *wheres: str) -> None:
    warnings.simplefilter("ignore", MembershipDiffers)
    say("told", "ready")
    sys.stdin.readline()
    try:
        with ReplicatedStore(places.split(","), background=False) as store:
            say("told", "open")
            change = {
                "open": lambda: store.view,
                "add": lambda: store.add_replica(*wheres, progress=report),
                "add-halfway": lambda: store.add_replica(*wheres, progress=report_halfway),
                "remove": lambda: store.remove_replica(*wheres, progress=report),
                "replace": lambda: store.replace_replica(*wheres, progress=report),
                "resume": lambda: store.resume_change(progress=report),
            }[what]
            view = change()
            say("done", view.store, view.number, [member.where for member in view.members])
    except LailaError as error:
        say("failed", type(error).__name__, str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
