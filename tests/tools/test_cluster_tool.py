"""What can be tested of `tools/cluster` and `./tools/test --kubernetes` without making a cluster."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

TOOLS = Path(__file__).parents[2] / "tools"
Chain = Callable[..., list[str]]


def pod(namespace: str, app: str, address: str) -> dict[str, Any]:
    return {
        "metadata": {"namespace": namespace, "labels": {"app": app}},
        "spec": {"containers": [{"ports": [{"name": app, "protocol": "TCP", "containerPort": 80}]}]},
        "status": {"podIP": address},
    }


@pytest.fixture
def chain(monkeypatch: pytest.MonkeyPatch) -> Iterator[Chain]:
    """Returns the firewall rules for a policy with these rules on the pod `db`, without the one for replies."""
    monkeypatch.syspath_prepend(TOOLS / "lib/cluster")
    module = importlib.import_module("network_policy")
    pods = [pod("shop", "db", "10.0.0.1"), pod("shop", "web", "10.0.0.2"), pod("other", "web", "10.0.0.3")]
    namespaces = [{"metadata": {"name": name, "labels": {"team": name}}} for name in ("shop", "other")]

    def rules_for(direction: str, *rules: dict[str, Any]) -> list[str]:
        spec = {
            "podSelector": {"matchLabels": {"app": "db"}},
            "policyTypes": [direction],
            direction.lower(): rules,
        }
        snapshot = module.Snapshot([{"metadata": {"namespace": "shop"}, "spec": spec}], namespaces, pods)
        return list(snapshot.chain(direction))[1:]

    yield rules_for
    del sys.modules["network_policy"], sys.modules["api"]


def test_a_policy_without_rules_isolates_only_its_pods(chain: Chain) -> None:
    assert chain("Ingress") == ["-d 10.0.0.1/32 -j DROP"]
    assert chain("Egress") == ["-s 10.0.0.1/32 -j DROP"]


@pytest.mark.parametrize(
    ("peer", "sources"),
    [
        ({"podSelector": {"matchLabels": {"app": "web"}}}, ["10.0.0.2/32"]),
        ({"podSelector": {"matchLabels": {"app": "none"}}}, []),
        (
            {"podSelector": {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["db"]}]}},
            ["10.0.0.2/32"],
        ),
        ({"namespaceSelector": {"matchLabels": {"team": "other"}}}, ["10.0.0.3/32"]),
        ({"ipBlock": {"cidr": "10.0.0.0/24", "except": ["10.0.0.0/25"]}}, ["10.0.0.128/25"]),
    ],
)
def test_a_rule_admits_exactly_its_peers(chain: Chain, peer: dict[str, Any], sources: list[str]) -> None:
    assert chain("Ingress", {"from": [peer]})[:-1] == [
        f"-s {one} -d 10.0.0.1/32 -j RETURN" for one in sources
    ]


def test_a_named_port_is_open_only_on_the_pods_that_have_it(chain: Chain) -> None:
    assert chain("Egress", {"ports": [{"protocol": "TCP", "port": "web"}]})[:-1] == [
        f"-s 10.0.0.1/32 -d {address} -p TCP --dport 80 -j RETURN" for address in ("10.0.0.2", "10.0.0.3")
    ]


@pytest.mark.real
@pytest.mark.parametrize(
    ("command", "kubeconfig", "advice"),
    [
        ("cluster up minikube", "", "--help"),
        ("cluster load", "", "--help"),
        ("test --kubernetes --quick", "", "cannot be combined"),
        ("test --kubernetes --existing-cluster", "", "needs KUBECONFIG"),
        ("test --kubernetes --existing-cluster", "elsewhere", "LAILA_TEST_LOAD_IMAGES"),
    ],
)
def test_a_usage_error_says_what_to_do(command: str, kubeconfig: str, advice: str) -> None:
    tool, *arguments = command.split()
    environment = {"PATH": os.environ["PATH"], "KUBECONFIG": kubeconfig}
    done = subprocess.run(
        [TOOLS / tool, *arguments], env=environment, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 2
    assert advice in done.stderr
