"""Reading the assertions in a pod. The tests on a real cluster are in tests/k8s."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from laila.errors import DeadlineExceeded, LabError
from laila.lab.drivers.capabilities import SDK_VARIABLE
from laila.lab.drivers.kubernetes import sdk_output


def test_a_read_that_a_pause_has_frozen_is_the_error_of_its_service(monkeypatch: pytest.MonkeyPatch) -> None:
    """As an exception, it would end the thread that collects the assertions of all services."""
    variable = Mock()
    variable.name = SDK_VARIABLE
    pods = Mock()
    pods.get.return_value.spec.containers = [Mock(env=[variable])]
    pods.location.return_value = "namespace", "pod", "container"
    monkeypatch.setattr(sdk_output, "PodProgram", Mock())
    monkeypatch.setattr(sdk_output, "run_to_end", Mock(side_effect=DeadlineExceeded("waited 15 s")))
    (outcome,) = sdk_output.PodSdkOutput(Mock(topology=Mock(names=["node"])), pods).read().values()
    assert (type(outcome), str(outcome)) == (LabError, "waited 15 s")
