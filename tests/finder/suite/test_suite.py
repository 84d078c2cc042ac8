"""Where the faults of a command's campaign go, and what its verdict leaves unjudged."""

from __future__ import annotations

from laila.finder.effects.recording import Background
from laila.finder.suite.suite import Part, Suite
from laila.lab.remote.calls import Protocol, Write
from tests.finder.effects import recordings
from tests.finder.effects.recordings import (
    BEGIN,
    COMMIT,
    NO_ROWS,
    OPEN,
    ORDER,
    ROLLBACK,
    STORE,
    Fields,
    record,
    statement,
)

INSERT = STORE | OPEN
MIGRATION = recordings.insert("migrations") | {"source": "test"}


def suite(*calls: Fields | str, gaps: tuple[str, ...] = ()) -> Suite:
    return Suite([record(*calls, gaps=dict.fromkeys(gaps, "its relay was down"))], Background(), ())


def test_every_write_of_a_tests_body_gets_faults_and_one_of_its_reads() -> None:
    reads = [statement(f"SELECT {table}") for table in ("users", "prices", "stock")]
    sites = suite(MIGRATION, "order", ORDER, *reads, BEGIN, INSERT, COMMIT, "", MIGRATION).sites
    assert {(site.call.name, site.part) for site in sites} == {
        ("POST /orders", Part.COMMITTING),
        ("INSERT orders", Part.UNCOMMITTED),
        ("COMMIT", Part.COMMITTING),
        ("SELECT stock", Part.READ),
    }


def test_a_fault_goes_to_a_test_in_which_its_request_succeeds() -> None:
    refused = ORDER | recordings.reply(400)
    check = statement("SELECT users")
    sites = suite("invalid", refused, check, "valid", ORDER, check, recordings.READ).sites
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
    unread = recordings.call("", "broker", Protocol.UNKNOWN) | {"head": "PUB orders"}
    idle = statement("DELETE carts", write=Write.STATEMENT, rows=0)
    undone = [BEGIN, INSERT | NO_ROWS, ROLLBACK]
    script = recordings.redis("EVAL lend", Write.SCRIPT)
    tests = suite(MIGRATION, "order", ORDER, unread, idle, script, *undone, gaps=("cache",))
    subjects = "api→broker", "cache", "INSERT orders", "DELETE carts", "EVAL lend", "INSERT migrations"
    for subject, line in zip(subjects, [*tests.unrecorded(), *tests.without_faults()], strict=True):
        assert subject in line
