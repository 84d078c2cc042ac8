"""Campaigns on applications with a planted bug and without it, and the rate at which they cover faults.

Five repetitions take about three hours, so this group runs only when it is named.
"""

from __future__ import annotations

import os
import subprocess
from functools import partial
from typing import Any

from .bars import Bar
from .environments import CHECKOUT, ensure, python
from .facts import Facts
from .group import Group, Plan, Table, interleaved
from .older_build import NAME

SECONDS = 120
"""The time of a campaign."""
_UNTIL_COMPLETE = 540
OWN = CHECKOUT / "tests/finder/applications"
_PAYMENTS = ("http", "tls", "grpc")
APPLICATIONS = {
    "shop": CHECKOUT / "docs/examples/shop/app.toml",
    **{
        name: OWN / name / "app.toml"
        for name in ("lock", "cache", "mailer", "notes", "booking", "signup", "invoices", "gateway")
    },
    **{name: OWN / "payments" / ("tls.toml" if name == "tls" else "app.toml") for name in _PAYMENTS},
}
"""Each application's topology."""
BUGS = {
    "early-ack": "shop",
    "retry": "shop",
    "expired-lock": "lock",
    "stale-cache": "cache",
    "ack-first": "mailer",
    "no-fsync": "notes",
    "lost-refund": "booking",
    "grpc-retry": "grpc",
    "tls-retry": "tls",
    "ignored-status": "http",
    "check-then-insert": "signup",
    "skip-on-sigterm": "invoices",
    "stale-address": "gateway",
}
"""Each bug's application. A workload that is named after an application runs it without its bug."""
RATE = "fault-rate"
ONE_BUG = "command-with-a-bug"
SUITE = "django-suite"
RACES = {"wagtail": 3, "kinto": 1, "mlflow": 5, "ihatemoney": 4, "jupyterhub": 0}
"""The real applications, each with the number of its races that every build must find."""
UNIT_TESTS = "spirit"
"""A forum, whose package on PyPI includes its unit tests."""
COMMANDS = ONE_BUG, SUITE, UNIT_TESTS, *RACES
"""The campaigns whose workload is a test command."""
CONTENDERS = {
    "laila": Facts("campaign_driver", "campaign", "laila", environment="lab", checkout=True),
}
_FOUND = (
    ("found", "found", ".0f"),
    ("seconds", "after seconds", ".0f"),
    ("faults", "faults in schedule", ".0f"),
)
_TO_EXIT = "seconds", "seconds", ".0f"
_RACES = (
    ("races", "found", ".0f"),
    ("first", "first, s", ".0f"),
    ("seconds", "all, s", ".0f"),
    ("total", "start to exit, s", ".0f"),
)
_CORRECT = (("alarms", "not ok", ".0f"), ("injected", "faults that hit", ".0f"))


def _table(heading: str, work: str, columns: tuple[tuple[str, str, str], ...]) -> tuple[Table]:
    return (
        Table(
            heading,
            tuple((f"{work}.{one[0]}", *one[1:]) for one in columns),
            ratios=work in (RATE, *COMMANDS),
        ),
    )


TABLES = {
    **{bug: _table(f"{name} with the bug {bug}", bug, _FOUND) for bug, name in BUGS.items()},
    **{name: _table(f"{name} without a bug", name, _CORRECT) for name in APPLICATIONS},
    RATE: _table("all systematic faults of the shop", RATE, (("faults", "per minute", ".1f"),)),
    **{name: _table(f"the races of {name}", name, _RACES) for name in RACES},
    ONE_BUG: _table("a small application with one bug", ONE_BUG, (_TO_EXIT, ("findings", "findings", ".0f"))),
    UNIT_TESTS: _table(
        "the races of Spirit's own unit tests",
        UNIT_TESTS,
        (*_RACES[:2], _TO_EXIT, ("alone", "alone, s", ".0f"), ("overhead", "ratio", ".1f")),
    ),
    SUITE: _table(
        "a Django project with 60 tests",
        SUITE,
        (_TO_EXIT, ("changed", "PR / suite", ".1f"), ("alarms", "not ok", ".0f")),
    ),
}


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Run one campaign in its own process, on new nodes and without saved schedules."""
    (work,) = works
    application = "shop" if work == RATE else BUGS.get(work, work)
    with plan.folder() as out:
        arguments = (
            work,
            APPLICATIONS.get(application),
            _UNTIL_COMPLETE if work == RATE else SECONDS,
            out,
        )
        variables = {"BUG": work if work in BUGS else "", "TLS_DIRECTORY": str(out)}
        if application in _PAYMENTS:
            variables["TRANSPORT"] = application
        if work in (SUITE, UNIT_TESTS):
            ensure("django" if work == SUITE else work, lambda text: None, checkout=False)
        try:
            if work in COMMANDS:
                return plan.measure(CONTENDERS[name], "command_driver", work, out)
            return plan.measure(CONTENDERS[name], "campaign_driver", *arguments, **variables)
        except BaseException:
            # The child was killed, and the record of its containers and disks is about to go.
            gc = [python("lab"), "-m", "laila.cli.main", "lab", "gc"]
            subprocess.run(gc, env=os.environ | plan.settings(), capture_output=True, check=False)
            raise


GROUP = Group(
    name="campaigns",
    contenders=CONTENDERS,
    works=tuple(TABLES),
    tables=TABLES,
    references=(),
    note="Times count from the first trial, and include no shrinking.",
    bars=(
        *(Bar(f"{bug}.found", 1.0 if bug == "early-ack" else 0.8, mean=True) for bug in BUGS),
        Bar("early-ack.faults", 1, at_most=True, mean=True),
        *(Bar(f"{name}.alarms", 0, at_most=True, mean=True) for name in APPLICATIONS),
        Bar(f"{RATE}.faults", 3, NAME),
        *(Bar(f"{name}.races", known) for name, known in RACES.items() if known),
        *(Bar(f"{name}.first", 60, at_most=True) for name, known in RACES.items() if known),
        *(Bar(f"{name}.seconds", 0.25, NAME, at_most=True) for name, known in RACES.items() if known),
        Bar(f"{UNIT_TESTS}.overhead", 4, at_most=True),
        Bar(f"{UNIT_TESTS}.first", 60, at_most=True),
        Bar(f"{UNIT_TESTS}.races", 10),
        Bar("jupyterhub.races", 0, at_most=True, mean=True),
        Bar(f"{ONE_BUG}.seconds", 0.5, NAME, at_most=True),
        Bar(f"{SUITE}.seconds", 0.1, NAME, at_most=True),
        Bar(f"{SUITE}.changed", 5, at_most=True),
        Bar(f"{SUITE}.alarms", 0, at_most=True, mean=True),
    ),
    steps=partial(interleaved, CONTENDERS),
    do=do,
    by_default=False,
)
