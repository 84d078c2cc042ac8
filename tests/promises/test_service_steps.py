"""Which exits of the user's services fail a check, and what its verdict says of the others."""

from types import SimpleNamespace

import pytest

from laila.lab.drivers.deployment import Crash
from laila.lab.run.steps import CheckFailed
from laila.promises.steps.services import AFTERMATH, services_kept_running


def session_with(crashes, log=b""):
    """A fault lasts from 110 to 120, and a step stops a node from 200 to 205."""

    def fail(message, evidence=()):
        raise CheckFailed(message, evidence)

    deployment = SimpleNamespace(crashes=lambda: crashes, outages=lambda: [(200.0, 205.0)])
    return SimpleNamespace(
        driver=SimpleNamespace(
            require=lambda _: deployment, other_logs=lambda: {"job": log}, topology=SimpleNamespace(nodes=())
        ),
        history=SimpleNamespace(began=100.0),
        context=SimpleNamespace(trial=SimpleNamespace(faults=[{"from": 10.0, "healed": 20.0}])),
        caveats=[],
        fail=fail,
    )


def crash(at):
    return Crash("the service shop", at, 3, "Error: \x1b[7mno")


@pytest.mark.parametrize("at", [109.0, 121.0 + AFTERMATH, 199.0, 206.0 + AFTERMATH])
def test_an_exit_that_no_fault_explains_fails(at):
    with pytest.raises(
        CheckFailed, match="with no fault active, the service shop exited with code 3; its last"
    ) as raised:
        services_kept_running(session_with([crash(115.0), crash(at)]))
    assert "\x1b" not in str(raised.value)


def test_exits_during_faults_are_named():
    session = session_with([crash(111.0), crash(119.0 + AFTERMATH), crash(201.0)])
    services_kept_running(session)
    (caveat,) = session.caveats
    assert caveat.startswith("During a fault, the service shop exited with code 3")
    assert caveat.endswith("(3 times in all)")


def test_a_failing_command_is_named_but_not_the_progress_of_a_lock():
    waiting = b"2027-01-08T10:00:00.1Z laila: waiting for lock 'a'\n2027-01-08T10:00:01.1Z laila: acquired lock 'a'\n"
    session = session_with([], waiting)
    assert (services_kept_running(session), session.caveats) == ("none exited with an error", [])
    session = session_with([], b"2027-01-08T09:00:00.1Z laila: cannot write /backups\n" + waiting)
    services_kept_running(session)
    assert session.caveats == ["A laila command in the service job said: cannot write /backups"]


def test_a_driver_that_sees_no_exits_says_so():
    session = session_with(None)
    services_kept_running(session)
    assert session.caveats == ["Not covered: whether your services kept running after their start"]
