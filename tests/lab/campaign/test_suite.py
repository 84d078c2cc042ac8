"""Where the faults of a command's campaign go, and what its verdict leaves unjudged."""

from __future__ import annotations

from laila.lab.campaign.command.suite import COMMITTING, READ, UNCOMMITTED, Suite
from laila.lab.campaign.command.trace import Background
from laila.lab.remote.protocols.base import ADDITIVE, IDEMPOTENT, SCRIPT
from tests.lab.campaign import traces
from tests.lab.campaign.traces import BEGIN, COMMIT, INSERT, ORDER, Fields, statement, trace

MIGRATION = statement("INSERT migrations", write=ADDITIVE, rows=1, source="test")


def suite(*calls: Fields | str, gaps: tuple[str, ...] = ()) -> Suite:
    return Suite([trace(*calls, gaps=gaps)], Background(), ())


def test_every_write_of_a_tests_body_gets_faults_and_one_of_its_reads() -> None:
    reads = [statement(f"SELECT {table}") for table in ("users", "prices", "stock")]
    sites = suite(MIGRATION, "order", ORDER, *reads, BEGIN, INSERT, COMMIT, "", MIGRATION).sites
    assert {(site.call.name, site.part) for site in sites} == {
        ("POST /orders", COMMITTING),
        ("INSERT orders", UNCOMMITTED),
        ("COMMIT", COMMITTING),
        ("SELECT stock", READ),
    }


def test_a_fault_goes_to_a_test_in_which_its_request_succeeds() -> None:
    refused = ORDER | {"status": "400", "refused": True}
    check = statement("SELECT users")
    sites = suite("invalid", refused, check, "valid", ORDER, check, traces.READ).sites
    assert [site.aim.tests for site in sites if site.call.name == "SELECT users"] == [("valid", "invalid")]


def test_a_site_changes_with_the_calls_of_its_request_and_no_other() -> None:
    def versions(*more: Fields, source: str = "api") -> dict[str, str]:
        store = INSERT | {"uncommitted": False, "source": source}
        order = [ORDER] if source == "api" else []
        other = [call | {"name": f"{call['name']}2"} for call in (*order, store)]
        sites = suite("a", *order, store, *(call | {"source": source} for call in more), "b", *other).sites
        return {site.call.name: site.version for site in sites}

    for source in ("api", "test"):
        before, after = versions(source=source), versions(statement("SELECT stock"), source=source)
        assert before["INSERT orders"] != after["INSERT orders"]
        assert before["INSERT orders2"] == after["INSERT orders2"]


def test_the_verdict_names_every_write_that_is_not_judged() -> None:
    unread = statement("", target="broker", head="PUB orders")
    idle = statement("DELETE carts", write=IDEMPOTENT, rows=0)
    undone = [BEGIN, INSERT, statement("ROLLBACK", context="INSERT orders")]
    function = statement("SELECT lend", write=SCRIPT)
    assert suite(MIGRATION, "order", ORDER, unread, idle, function, *undone, gaps=("cache",)).unjudged() == [
        "the writes on api→broker, because its protocol is not read",
        "the writes to cache, because its relay was down",
        "1 write (INSERT orders) that the tests roll back (only tests that commit show those)",
        "1 write (DELETE carts) without a changed row in any test",
        "1 write (SELECT lend) in a script or a function, unless a test checks the result",
        "1 write (INSERT migrations) that only set-up and teardown make",
    ]
