"""The order of an unlucky reboot, and health checks that pass earlier but fail no earlier."""

from types import SimpleNamespace

import pytest

from laila.lab.drivers.compose import health
from laila.lab.drivers.compose.life import boot_order


def needs(*others, **settings):
    return {"depends_on": {key: {} for key in others}, **settings}


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        (
            {"db": needs(), "node": needs("db"), "gateway": needs("node"), "shop": needs("gateway")},
            [["shop"], ["gateway"], ["node"], ["db"]],
        ),
        ({"node": needs(), "shop": needs()}, [["shop"], ["node"]]),
        (
            {"node": needs(), "shop": needs("node", networks={"peers": {"ipv4_address": "10.0.0.2"}})},
            [["node"], ["shop"]],
        ),
        (
            {"node": needs(), "vpn": needs(), "shop": needs("vpn", network_mode="service:vpn")},
            [["vpn"], ["shop"], ["node"]],
        ),
    ],
    ids=["chain", "undeclared", "fixed address", "shared network"],
)
def test_a_reboot_starts_first_what_should_come_last(services, expected):
    assert boot_order(services, ["node"]) == expected


@pytest.mark.parametrize(
    ("check", "start_period"),
    [
        ({"Test": ["CMD", "true"]}, "30.000s"),
        ({"Test": ["CMD", "true"], "Interval": 2e9}, "2.000s"),
        ({"Test": ["CMD", "true"], "Interval": 10e9, "StartPeriod": 20e9}, "25.000s"),
        ({"Test": ["CMD", "true"], "StartPeriod": 20e9, "StartInterval": 1e9}, "21.000s"),
        ({"Test": ["NONE"]}, None),
    ],
)
def test_a_hastened_check_counts_no_failure_before_the_real_one_would(check, start_period):
    service = {}
    health.hasten(service, SimpleNamespace(attrs={"Config": {"Healthcheck": check}}))
    assert service.get("healthcheck", {}).get("start_period") == start_period
