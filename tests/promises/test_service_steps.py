"""Which exits of the user's services fail a check, and what its verdict says of the others."""

from types import SimpleNamespace

import pytest

from laila.lab.drivers.deployment import Crash
from laila.lab.run.steps import CheckFailed
from laila.promises.steps.life import needs_real_secret
from laila.promises.steps.services import AFTERMATH, WATCH, services_kept_running


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The step begins at 121. Sleeping advances the time."""
    clock = SimpleNamespace(now=121.0)
    monkeypatch.setattr("time.monotonic", lambda: clock.now)
    monkeypatch.setattr("time.sleep", lambda seconds: setattr(clock, "now", clock.now + seconds))
    return clock


def session_with(clock, crashes, log=b"", up_at=90.0, faults=({"from": 10.0, "healed": 20.0},)):
    """A fault lasts from 110 to 120."""

    def fail(message, evidence=()):
        raise CheckFailed(message, evidence)

    deployment = SimpleNamespace(crashes=lambda: [one for one in crashes if one.at <= clock.now])
    return SimpleNamespace(
        driver=SimpleNamespace(
            require=lambda _: deployment, other_logs=lambda: {"job": log}, topology=SimpleNamespace(nodes=())
        ),
        history=SimpleNamespace(began=100.0),
        context=SimpleNamespace(trial=SimpleNamespace(faults=faults)),
        services_up_at=up_at,
        remarks=[],
        not_covered=[],
        fail=fail,
        set_status=lambda text: None,
    )


def crash(at, uptime=20.0):
    return Crash("the service shop", at, 3, "Error: \x1b[7mno", uptime)


@pytest.mark.parametrize("at", [109.0, 121.0 + AFTERMATH, 139.0 + AFTERMATH])
def test_an_exit_that_no_fault_explains_fails_even_if_the_first_one_met_a_fault(clock, at):
    with pytest.raises(
        CheckFailed, match="with no fault active, the service shop exited with code 3; its last"
    ) as raised:
        services_kept_running(session_with(clock, [crash(115.0), crash(at)]))
    assert "\x1b" not in str(raised.value)


def test_exits_during_faults_are_named(clock):
    session = session_with(clock, [crash(111.0), crash(115.0), crash(119.0 + AFTERMATH)])
    services_kept_running(session)
    (remark,) = session.remarks
    assert remark.startswith("During a fault, the service shop exited with code 3")
    assert remark.endswith("(3 times in all)")


@pytest.mark.parametrize(("up_at", "end"), [(109.0, 109.0 + WATCH), (90.0, 121.0)])
def test_services_get_their_time_and_no_more(clock, up_at, end):
    session = session_with(clock, [], up_at=up_at)
    services_kept_running(session)
    assert clock.now == pytest.approx(end, abs=0.2)
    assert session.not_covered == [f"what your services do later than {end - up_at:.0f} s after their start"]


def test_a_run_without_faults_does_not_wait(clock):
    session = session_with(clock, [], up_at=120.0, faults=())
    services_kept_running(session)
    assert clock.now == 121.0


def test_a_failing_command_is_named_but_not_the_progress_of_a_lock(clock):
    waiting = b"2027-01-08T10:00:00.1Z laila: waiting for lock 'a'\n2027-01-08T10:00:01.1Z laila: acquired lock 'a'\n"
    session = session_with(clock, [], waiting)
    assert (services_kept_running(session), session.remarks) == ("none exited with an error", [])
    session = session_with(clock, [], b"2027-01-08T09:00:00.1Z laila: cannot write /backups\n" + waiting)
    services_kept_running(session)
    assert session.remarks == ["A laila command in job reported a problem: cannot write /backups"]


@pytest.mark.parametrize(
    ("output", "is_excused"),
    [
        ("laila.errors.UntrustedSigner: model was signed by 4f2a; trust that key", True),
        ("KeyError: 'model'; laila.errors.CredentialRevoked: shop was revoked", True),
        ("laila.errors.UntrustedSigner: skipping it; PermissionError: [Errno 13] /data", False),
        ("laila.errors.UntrustedSigner: skipping it; laila.errors.AccessDenied: no grant", False),
        ("chown: cannot access '/data/UntrustedSigner'", False),
    ],
)
def test_only_the_error_that_ends_a_service_excuses_it_on_real_volumes(output, is_excused):
    assert needs_real_secret(f"shop exited with code 1; its last output: {output}") is is_excused
