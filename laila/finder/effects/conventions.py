"""Every guess about what a correct service may do, each with a name, a reason and a predicate.

A service that goes on without its cache or its log of attempts is doing the right thing, and looks like one that
swallows an order. A convention turns such a finding into a suspicion, and never drops it. The first one that applies
counts. Each is needed by a recording in tests/finder/effects/corpus, whose index names it.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from laila.finder.effects.facts import Facts, Role, is_identifier, words_in
from laila.finder.effects.findings import Doubt, Rule, Symptom
from laila.finder.effects.rows import Operation, RowChange, is_number, is_time
from laila.finder.effects.tables import is_log_entry, is_named_like_derived_content
from laila.lab.remote.calls import Outcome, Protocol, Write

Predicate = Callable[[Facts], bool]
CONVENTIONS: dict[Doubt, Predicate] = {}

_LOGS = frozenset({
    "log", "logs", "logging", "attempt", "attempts", "audit", "audits", "aud", "history", "trace", "traces", "metric",
    "metrics", "stat", "stats", "statistics", "analytics", "telemetry", "track", "tracking", "activity", "activities",
    "visit", "visits", "views", "hits", "usage", "version", "versions", "revision", "revisions",
})  # fmt: skip
_JOINED_LOG = re.compile(r"logentry$|(?:audit|event|change)log$|history$|^historical")
"""Matches the names of logs in which Django has joined the words. A bare "log" would also match a blog."""
_TRANSIENT = frozenset(
    {"cache", "caches", "cached", "rate", "ratelimit", "throttle", "limiter", "lock", "locks"}
)
_LAST_USE = re.compile(r"(?i)last_?(login|seen|sign_?in|access|activ|used|visit|request)")
_LAST_CLIENT = re.compile(r"(?i)last_?(?:\w+_)?(?:ip|ip_?address|user_?agent)")
_SORT_KEY = re.compile(r"(?i)sort|(?:sort_?|display_?)?order(?:ing)?")
_VERSION = re.compile(r"(?i)(?:version|revision|^__v|^_?rev)$")
_SLOW_CALL = 1.0


def doubt_about(facts: Facts) -> Doubt | None:
    """Return the first convention by which a correct service may behave like this."""
    return next((doubt for doubt, applies in CONVENTIONS.items() if applies(facts)), None)


def _convention(name: str, reason: str) -> Callable[[Predicate], Predicate]:
    return lambda predicate: CONVENTIONS.setdefault(Doubt(name, reason), predicate)


# -- bookkeeping, which no caller asks for


@_convention("expiring", "it expires, like the entry of a cache, a session or a rate limiter")
def _expires(facts: Facts) -> bool:
    role = facts.role
    if role.change:
        is_all_it_does = not role.is_side_effect and all(
            other.target[:2] == role.target[:2] for other in facts.siblings
        )
        return role.change.expires and not (role.is_named_by_request or is_all_it_does)
    return role.write is Write.EXPIRING


@_convention("last-use", "it only notes when, or from where, something was last used")
def _notes_last_use(facts: Facts) -> bool:
    change = facts.role.change
    if change is None or change.operation is not Operation.UPDATE or not change.new:
        return False
    if _LAST_CLIENT.fullmatch(facts.column) or (not change.columns and len(facts.siblings) > 1):
        return True
    return any(_LAST_USE.match(column) and is_time(value) for column, value in change.new.items()) and (
        not facts.accumulates and all(map(is_time, change.new.values()))
    )


@_convention("script", "a script need not write")
def _is_script(facts: Facts) -> bool:
    return facts.role.write is Write.SCRIPT


@_convention("written-by-read", "a request that asks for no write makes it, as when it fills a cache")
def _is_written_by_read(facts: Facts) -> bool:
    return facts.role.is_side_effect


@_convention("named-like-bookkeeping", "its name is that of a log, a history, a cache, a limit or a lock")
def _is_named_like_bookkeeping(facts: Facts) -> bool:
    role = facts.role
    words = {word for word in role.words if {word, f"{word}s"}.isdisjoint(words_in(role.request))}
    if words & _LOGS or any(map(_JOINED_LOG.search, words)) or role.words == words == {"requests"}:
        return not _is_purpose_of_its_route(facts)
    return bool(words & _TRANSIENT) and role.write is not Write.REMOVAL


def _is_purpose_of_its_route(facts: Facts) -> bool:
    """Whether the requests of a race write nothing but one table, as a music player may do with `track`."""
    role = facts.role
    is_only_table = all(other.target[:2] == role.target[:2] for other in facts.siblings)
    is_shared = any(call.is_from_middleware for call in facts.trial.calls)
    return facts.symptom is Symptom.VALUE and is_only_table and not is_shared


def _is_bookkeeping(role: Role, facts: Facts) -> bool:
    """Whether an effect looks like one that no caller asks for, such as a session or a log."""
    predicates = _expires, _notes_last_use, _is_script, _is_written_by_read, _is_named_like_bookkeeping
    return any(
        applies(Facts(facts.symptom, facts.trial, role, siblings=facts.siblings)) for applies in predicates
    )


# -- lost and repeated effects


@_convention("receiver-deduplicates", "its receiver may recognize the copy, and the test noticed nothing")
def _may_be_deduplicated(facts: Facts) -> bool:
    return facts.role.write is Write.SUBMISSION and facts.symptom.rule is not Rule.LOST


@_convention("version-counter", "the column only counts versions")
def _counts_versions(facts: Facts) -> bool:
    change = facts.role.change
    return change is not None and change.operation is Operation.UPDATE and bool(_VERSION.search(facts.column))


@_convention(
    "varying-value", "the column changes by another amount in every run, so it may just be overwritten"
)
def _is_overwritten(facts: Facts) -> bool:
    return facts.symptom is Symptom.REPEATED and bool(facts.column) and not facts.accumulates


@_convention("expires-anyway", "the key may expire by itself")
def may_expire(facts: Facts) -> bool:
    role = facts.role
    return role.write is Write.REMOVAL and any(
        call.write is Write.EXPIRING and call.target == role.target.node for call in facts.usual_calls
    )


@_convention("careless-test", "the command may ignore the errors of its own requests")
def _is_ignored_by_test(facts: Facts) -> bool:
    node = facts.role.target.node
    is_own = any(call.target == node and call.hit for call in facts.trial.own)
    is_service = facts.role.protocol.is_web and any(call.source == node for call in facts.usual_calls)
    return facts.symptom is Symptom.LOST and is_own and is_service


@_convention("fallback", "another write has appeared, which may have taken its place")
def _has_fallback(facts: Facts) -> bool:
    return facts.symptom is Symptom.LOST and not all(
        _is_bookkeeping(role, facts) for role in facts.new_effects
    )


@_convention("cache-of-rows", "it may be a cache of the rows that its request reads or writes")
def _caches_rows(facts: Facts) -> bool:
    role = facts.role
    if role.protocol is not Protocol.REDIS or role.write is not Write.IDEMPOTENT:
        return False
    return any(other.change and not _is_bookkeeping(other, facts) for other in facts.siblings)


@_convention("secondary-write", "its request asks for another write, and this one may be optional")
def _is_secondary(facts: Facts) -> bool:
    return _is_beside_main_write(facts) or _is_skipped_cache(facts)


def _is_beside_main_write(facts: Facts) -> bool:
    """Whether an effect is a secondary write, such as `coupons` in `POST /orders`.

    The main write is the one that the route names, or else the first one with an id from the test.
    """
    role = facts.role
    if facts.symptom not in (Symptom.LOST, Symptom.REPEATED, Symptom.IGNORED_KEY) or role.is_named_by_request:
        return False
    if not role.is_awaited or role.write in (Write.SUBMISSION, Write.REMOVAL):
        return False
    rivals = [other for other in facts.siblings if other.is_awaited and not _is_bookkeeping(other, facts)]
    main = [other for other in rivals if other.is_named_by_request]
    if rivals and not main:
        main = ([other for other in rivals if other.is_linked] or rivals)[:1]
        # A log of attempts comes first too, and is written again when a later statement fails.
        if facts.symptom is not Symptom.LOST and rivals[-1].transaction is not role.transaction:
            main = rivals[-1:]
    return bool(main) and not any(
        other.transaction is role.transaction or other.words == role.words for other in main
    )


def _is_skipped_cache(facts: Facts) -> bool:
    """Whether a request has stored its other rows, and no row or later read depends on the lost one."""
    role = facts.role
    if facts.symptom is not Symptom.LOST or not role.is_awaited:
        return False
    if role.target.operation not in (Operation.INSERT, Operation.UPDATE):
        return False
    others = [other for other in facts.siblings if other.change and other.target[:2] != role.target[:2]]
    if any(
        other.transaction is role.transaction or other.refers_to(role) or other.is_named_after(role)
        for other in others
    ):
        return False
    stored = {(change.node, change.table, change.operation) for change in facts.trial.changes}
    return any(
        other.target in stored and _may_be_cache_beside(other, facts) and not _is_read_without(other, facts)
        for other in others
        if other.is_awaited and not _is_bookkeeping(other, facts)
    )


def _may_be_cache_beside(main: Role, facts: Facts) -> bool:
    """Whether another row has at least as good a claim to be the request's main write as the lost row has."""
    role = facts.role
    assert role.change is not None
    assert main.change is not None
    if role.is_linked and not main.is_linked:
        return False
    has_lookup_key = _has_lookup_key(role.change)
    if role.is_named_by_request:
        # A part of the main row refers to it, and has a key of its own.
        is_found_like_cache = role.is_keyed_by(main) or (has_lookup_key and not role.refers_to(main))
        return role.is_named_after(main) and is_found_like_cache
    is_looked_up = any(
        role.target.subject in call.tables and not call.write and call.start < role.change.time
        for call in facts.usual_calls
    )
    is_only_new_row = (
        role.target.operation is Operation.INSERT and main.target.operation is not Operation.INSERT
    )
    # Nobody could find a cached row by its serial number, so beside a row with a lookup key it is the main one.
    is_numbered = role.target.operation is Operation.INSERT and any(map(is_number, role.change.key.values()))
    is_likely_main = is_only_new_row or (is_numbered and _has_lookup_key(main.change))
    return has_lookup_key or is_looked_up or not is_likely_main


def _has_lookup_key(change: RowChange) -> bool:
    """Whether a row's primary key is something that a request knows, such as a name, and not an id."""
    return bool(change.key) and not any(map(is_identifier, change.key))


def _is_read_without(main: Role, facts: Facts) -> bool:
    """Whether reading requests have consulted the lost row's table, and have not fallen back on the main one."""
    read = {table for call, root in facts.trial.roots.items() if not root.write for table in call.tables}
    return facts.role.target.subject in read and main.target.subject not in read


@_convention("impatient-test", "the fault has only delayed a call, so the test may have run out of time")
def _is_impatient(facts: Facts) -> bool:
    calls = facts.trial.roots
    is_slow = any(call.was_hit_by("delay") or call.end > call.start + _SLOW_CALL for call in calls)
    has_failed = any(call.abandoned or not (call.succeeded or call.outcome.is_refusal) for call in calls)
    return facts.symptom is Symptom.WRONG_RESULT and is_slow and not has_failed


@_convention("abrupt-stop", "a service may rely on its clients to retry when it is stopped")
def _stops_abruptly(facts: Facts) -> bool:
    return facts.symptom.rule is Rule.SHUTDOWN


# -- races


@_convention("hold-timeout", "a call was given up, so the hold may have lasted longer than a timeout")
def _has_timed_out(facts: Facts) -> bool:
    has_given_up = any(call.abandoned and call not in facts.trial.own for call in facts.trial.roots)
    return facts.symptom.rule is Rule.RACE and has_given_up


@_convention("retry-later", "that status may be how it asks for a retry")
def _asks_for_retry(facts: Facts) -> bool:
    return facts.reply is not None and facts.reply.outcome is Outcome.UNAVAILABLE


@_convention("deliberate-refusal", "none of its calls has failed, so that may be how it reports a conflict")
def _refuses_deliberately(facts: Facts) -> bool:
    return facts.reply is not None and facts.reply.outcome.is_refusal and facts.failed_call is None


@_convention("only-statuses", "no other difference was seen")
def _differs_only_in_statuses(facts: Facts) -> bool:
    return facts.symptom is Symptom.STATUSES


@_convention("event-log", "requests only append to it beside their other writes, as to a log of events")
def _is_event_log(facts: Facts) -> bool:
    if facts.is_background:
        return False
    is_parent_of_data = facts.is_referenced and any(
        other.target.operation is Operation.INSERT and other.refers_to(facts.role)
        for other in facts.siblings
        if not (_is_only_appended(other, facts) or _is_bookkeeping(other, facts))
    )
    return _is_only_appended(facts.role, facts) and not (facts.is_read_by_request or is_parent_of_data)


def _is_only_appended(role: Role, facts: Facts) -> bool:
    """Whether the requests only add entries to a table, beside their other writes."""
    in_table = [other for other in facts.siblings if other.target[:2] == role.target[:2]]
    if role.is_named_by_request or len(in_table) == len(facts.siblings):
        return False
    return all(is_log_entry(other.change) for other in (role, *in_table))


@_convention("cache-table", "it is named like derived content, and is filled on a miss beside the main write")
def _is_cache_table(facts: Facts) -> bool:
    role = facts.role
    if facts.symptom is not Symptom.MORE or facts.is_referenced or not facts.is_read_by_request:
        return False
    if role.is_named_by_request or not is_named_like_derived_content(role.target.subject):
        return False
    return any(
        other.is_named_by_request and other.change and other.change.is_substantial for other in facts.siblings
    )


@_convention(
    "background-work", "it is also written after the reply, so it may just have come at another moment"
)
def _is_background(facts: Facts) -> bool:
    return facts.is_background


@_convention("tied-order", "two new rows with the same sort key are only shown in either order")
def _is_tie(facts: Facts) -> bool:
    operation = facts.role.target.operation
    return (
        facts.symptom is Symptom.VALUE
        and operation is Operation.INSERT
        and bool(_SORT_KEY.fullmatch(facts.column))
    )


@_convention("new-id", "the two requests may take new ids in any order, and a sequence may skip one")
def _is_new_id(facts: Facts) -> bool:
    if facts.may_hold_skipped_id:
        return True
    if facts.is_duplicate:  # no sequence gives an id twice
        return False
    inserts = any(change.operation is Operation.INSERT for change in facts.trial.changes)
    refers_to_old_row = facts.role.target.operation is Operation.UPDATE and not facts.varies
    return inserts and not refers_to_old_row and is_identifier(facts.column)


@_convention("as-if-once", "the two copies have left what one of them leaves, and nothing is counted")
def _is_as_if_once(facts: Facts) -> bool:
    return facts.is_as_if_once and not facts.accumulates
