"""Which kinds of request a campaign tells apart."""

import pytest

from laila.finder.campaign.points import discover, learn
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.calls import Call


def requests(*heads: str, port: int = 80) -> list[Call]:
    return [Call("api", "db", port, position=99, size=len(head), head=head, end=1.0) for head in heads]


def calls(*names: str) -> list[Call]:
    """A name may be followed by a bar and its context."""
    parts = [name.partition("|") for name in names]
    return [Call("api", "db", name=name, context=context) for name, _, context in parts]


def test_each_name_in_each_context_is_a_point() -> None:
    trial = calls("SET job:*", "COMMIT|INSERT a 1f00", "COMMIT|INSERT b 2e11")
    assert [str(point.fault("drop-reply")) for point in learn([trial, trial])] == [
        "drop-reply:call=COMMIT:after=INSERT_a_1f00@api/db",
        "drop-reply:call=COMMIT:after=INSERT_b_2e11@api/db",
        "drop-reply:call=SET_job_*@api/db",
    ]


def test_a_word_that_varies_between_trials_is_an_argument() -> None:
    trials = [calls("GET /users/all", *(f"GET /users/{name}" for name in names)) for names in ("ab", "cd")]
    assert [point.label for point in learn(trials)] == ["GET /users/*", "GET /users/all"]


def test_only_new_kinds_of_call_are_discovered() -> None:
    known = learn([calls("POST /charge/*")])
    assert [point.label for point in discover(known, calls("POST /charge/*", "POST /refund/*"))] == [
        "POST /refund/*"
    ]


def test_a_request_without_arguments_is_told_apart_by_the_one_before_it() -> None:
    trial = [
        Call("api", "db", position=99, head=head, context=before)
        for verb in ("CLAIM", "UPDATE")
        for head, before in ((verb, "COMMIT"), ("COMMIT", verb))
    ]
    assert [str(point) for point in learn([trial, trial]) if "COMMIT" in str(point)] == [
        "api→db match=COMMIT:after=*CLAIM*",
        "api→db match=COMMIT:after=*UPDATE*",
    ]


def test_a_link_whose_tls_is_not_read_has_one_point() -> None:
    trial = [Call("api", "db", position=1, size=9, encrypted=True) for _ in range(6)]
    assert [(point.selector, point.encrypted) for point in learn([trial, trial])] == [((), True)]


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


def test_binary_requests_differ_by_position_or_in_a_pooled_connection_by_size() -> None:
    short = [Call("api", "psp", 443, position=1 + n % 2, size=100 + n) for n in range(6)]
    pooled = [Call("api", "db", 5432, position=50 + n, size=30 + n % 2) for n in range(6)]
    points = [str(point) for point in learn([short + pooled] * 2)]
    assert points == ["api→db size=30", "api→db size=31", "api→psp position=1", "api→psp position=2"]


def test_a_rare_call_is_a_point_however_many_others_there_are() -> None:
    common = [f"SELECT t{a}{b} {a}{b}00" for a in "abcdef" for b in "abcdef"]
    common += [name.replace("SELECT", "UPDATE") for name in common]
    trial = calls(*common * 3, "INSERT orders 0000")
    points = [str(point) for point in learn([trial, trial])]
    assert len(points) == 73
    assert "api→db INSERT orders 0000" in points


def test_a_selector_does_not_match_another_kind() -> None:
    trials = [requests(f"*2 GET k{number}", "*4 EVAL call('GET')") for number in (1, 2)]
    assert [str(point) for point in learn(trials)] == [
        "api→db match=%2A2%20GET",
        "api→db match=EVAL*call*GET",
    ]


def test_a_request_that_an_operation_sends_twice_is_marked() -> None:
    trial = requests("DEL", "GET", "SET", "DEL", *["\0", "\0\0"] * 3)
    assert [str(point) for point in learn([trial, trial]) if point.repeated] == ["api→db match=DEL"]


@pytest.mark.parametrize("login", ["p\0\0\0\x0bsesame\0", "\x05PLAIN\0app\0sesame", "\x04MQTT\0app\0sesame"])
def test_a_password_is_not_a_selector(login: str) -> None:
    assert "sesame" not in str(learn([requests(login)] * 2))
