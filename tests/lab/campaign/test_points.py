"""Which kinds of request a campaign tells apart."""

import pytest

from laila.lab.campaign.points import MAX_POINTS, ObservedRequest, learn
from laila.lab.faults.schedule import FaultSpec


def requests(*heads: str, port: int = 80) -> list[ObservedRequest]:
    return [ObservedRequest("api", "db", port, 99, len(head), head, True) for head in heads]


@pytest.mark.parametrize(
    ("first", "second", "selector"),
    [
        (
            "POST /orders/k1/apple HTTP/1.1\r\nHost: a",
            "POST /orders/k2/pear HTTP/1.1\r\nHost: a",
            "POST*orders",
        ),
        ("Q\0\0\0\x0bcommit\0", "Q\0\0\0\x0bcommit\0", "commit"),
        ("*2\r\n$3\r\nDEL\r\n$5\r\nkey-1\r\n", "*2\r\n$3\r\nDEL\r\n$5\r\nkey-1\r\n", "DEL"),
        ("*2\r\n$4\r\nAUTH\r\n$6\r\nsesame\r\n", "*2\r\n$4\r\nAUTH\r\n$6\r\nsesame\r\n", "AUTH"),
    ],
)
def test_a_kind_is_its_stable_words(first: str, second: str, selector: str) -> None:
    (point,) = learn([requests(first), requests(second)])
    assert point.fault("drop-reply") == FaultSpec.parse(f"drop-reply:match={selector}@api/db")


def test_encrypted_requests_differ_by_position_or_in_a_pooled_connection_by_size() -> None:
    short = [ObservedRequest("api", "psp", 443, 1 + n % 2, 100 + n, "") for n in range(6)]
    pooled = [ObservedRequest("api", "db", 5432, 50 + n, 30 + n % 2, "") for n in range(6)]
    points = [str(point) for point in learn([short + pooled] * 2)]
    assert points == ["api→db size=30", "api→db size=31", "api→psp position=1", "api→psp position=2"]


def test_a_link_has_a_bounded_number_of_points_and_one_for_the_rest() -> None:
    trial = requests(*(f"get{letter}" for letter in "abcdefghijklmnopqrstuvwxyz")) + requests("ping", port=81)
    points = [str(point) for point in learn([trial, trial])]
    assert points[MAX_POINTS:] == ["api→db port=80", "api→db port=81:match=ping"]


def test_a_selector_does_not_match_another_kind() -> None:
    trials = [requests(f"*2 GET k{number}", "*4 EVAL call('GET')") for number in (1, 2)]
    assert [str(point) for point in learn(trials)] == [
        "api→db match=EVAL*call*GET",
        "api→db match=%2A2%20GET",
    ]


def test_a_request_that_an_operation_sends_twice_is_marked() -> None:
    trial = requests("DEL", "GET", "SET", "DEL", *["\0", "\0\0"] * 3)
    assert [str(point) for point in learn([trial, trial]) if point.repeated] == ["api→db match=DEL"]


@pytest.mark.parametrize("login", ["p\0\0\0\x0bsesame\0", "\x05PLAIN\0app\0sesame", "\x04MQTT\0app\0sesame"])
def test_a_password_is_not_a_selector(login: str) -> None:
    assert "sesame" not in str(learn([requests(login)] * 2))
