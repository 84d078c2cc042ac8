import pytest

pytestmark = pytest.mark.lab("app.toml")


def test_it_recovers_from_a_torn_record(lab):
    lab.run_steps().check()


def test_it_is_linearizable(lab):
    lab.run("register").check()
