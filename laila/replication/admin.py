"""Operating a store: creating it, changing its members, inspecting and scrubbing them, and recovering it.

A store is created only when all listed nodes answer, and a lost majority takes a command. Two blank nodes and a silent
one look the same at a first start and after a loss of two disks. Only an operator knows which it is.

The membership has the advertised addresses, and only a command changes them, as with `etcdctl member update`. If nodes
did so automatically, a copy of a node that somebody starts for a test would take the member's place.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from laila.errors import (
    BadConfig,
    Corrupt,
    LailaError,
    MembershipBusy,
    MixedReplicas,
    NotFound,
    NotLeader,
    QuorumLost,
    UnknownService,
    UpgradeRequired,
)
from laila.replication import deferred_level, protocol, timeouts
from laila.replication.addresses import (
    Location,
    Replicas,
    address_of,
    addresses_of,
    is_loopback,
    is_node,
    is_usable,
)
from laila.replication.batch import Batch
from laila.replication.client import Client
from laila.replication.commands import Row
from laila.replication.protocol import ANY, GetStatus, Request, store_id
from laila.replication.raft.messages import MAX_MEMBERS, MemberInfo, Membership, membership_from_wire
from laila.replication.states import BEHIND, BLANK, FOREIGN, OK, REBUILDING, UNREACHABLE
from laila.system.runtime.concurrency import in_parallel

Progress = Callable[[str], object]
_LOST = (
    "it has lost its data; a leader rebuilds it, or else `laila replicas recover` does, "
    "which gives up the writes that only the lost replicas had"
)
_STOPPED = "it stopped while it was read, as it does to replace a damaged table; see its log, and try again"
_REPORTED = ("revision", "rows", "bytes", "free_bytes", "quarantined", "cannot_reach", "supported_level")
Statuses = dict[str, Any]
"""By address, the status of a member, or the error in its place."""


def revision_floor() -> int:
    """Return a revision above all that any store has issued so far.

    Revisions begin at the Unix time in microseconds, and no store commits an entry per microsecond.
    """
    return time.time_ns() // 1000


class Admin:
    """Inspects and changes the members of a store. It is the `admin` of a `ReplicatedStore` or a `ReplicatedPool`.

    `laila replicas` does the same from a shell. Changes need the cluster's secret, not only a credential.

    Example:
        Replace a directory::

            with ReplicatedStore(["data/a", "data/b", "data/c"]) as store:
                store.admin.set_members(["data/a", "data/b", "data/d"])
                assert store.admin.status()["ok"]
    """

    _unlisted = "create former_store"

    def __init__(self, client: Client) -> None:
        self._client = client
        self._transport = client.transport

    def members(self) -> Membership:
        """Return the members, each with its `id`, its `address`, and whether it is a `voter`. Raises QuorumLost."""
        return membership_from_wire(self._leader_status()["members"])

    def status(self, timeout: float = timeouts.ANSWER) -> dict[str, Any]:
        """Return the state of the store and of each member. This needs no quorum, and reads no values.

        Args:
            timeout: The seconds after which a member counts as unreachable.

        Returns:
            A JSON-serializable dictionary. `quorum` says whether there is a leader, and `ok` whether all members are
            up to date, have all values, and reach each other. `replicas` has a row for each member. `level` is the
            store's compatibility level, and `allowed_level` the one that it takes by itself when a call needs that.
            `mixed_versions` says whether the members run different versions.

        Raises:
            NotFound: All replicas answer, and none has a store.
            UnknownService: All nodes answer, and none has a replica of this name.
        """
        statuses = self._survey(timeout)
        if statuses and all(isinstance(status, UnknownService) for status in statuses.values()):
            raise next(iter(statuses.values()))
        latest = self._latest(statuses)
        if latest is None and all(isinstance(status, dict) for status in statuses.values()):
            raise NotFound(f"there is no store on {', '.join(statuses)}")
        if latest is not None and not _leads(latest):
            statuses |= self._relayed_leader(latest, timeout / 2)
            latest = self._latest(statuses)
        known = latest or {
            "store": "",
            "members": [("", address, True) for address in statuses],
            "revision": None,
        }
        by_id = {status["id"]: status for status in _answered(statuses).values()}
        rows = [
            _row(MemberInfo(*member), by_id.get(member[0]) or statuses.get(member[1]), known)
            for member in known["members"]
        ]
        own = {
            address: status
            for address, status in _answered(statuses).items()
            if status["store"] == known["store"]
        }
        quorum = _has_quorum(own)
        ok = quorum and all(
            row["state"] == OK and not row["error"] and not row["cannot_reach"] for row in rows
        )
        return {
            "store": known["store"],
            "revision": known["revision"],
            "quorum": quorum,
            "ok": ok,
            "level": known.get("level"),
            "allowed_level": max(known.get("level", 1), known.get("allowed_level", 1)),
            "mixed_versions": len({row["version"] for row in rows if row["version"]}) > 1,
            "replicas": rows,
        }

    def finish_upgrade(self) -> tuple[int, int]:
        """Let the store use the log entries and formats of its members' release. **It cannot be rolled back then.**

        Returns:
            The store's compatibility level before and after the call. They are equal if there was nothing to finish.

        Raises:
            UpgradeRequired: Some members still run an earlier release.
            QuorumLost: A member does not answer, so its release is unknown. Unless its `executed` is "no", the level
                may still rise, so repeat the call instead of rolling back.
        """
        leader = self._leader_status()
        statuses = self._ask_members(GetStatus(self._transport.store))
        if silent := _errors(statuses):
            raise QuorumLost(
                f"nothing was changed: {', '.join(silent)} did not answer; start each, or remove it from the store",
                reasons=silent,
            )
        newest = max(statuses.values(), key=lambda status: status["supported_level"])
        level = newest["supported_level"]
        for address, status in statuses.items():
            if status["supported_level"] < level:
                raise UpgradeRequired(
                    f"nothing was changed: {address} still runs laila {status['software']}; upgrade it to "
                    f"{newest['software']} first"
                )
        if level > leader["level"]:
            self._client.request(protocol.RaiseLevel(ANY, level), doubts=[])
        return leader["level"], level

    def set_members(self, locations: Replicas, *, progress: Progress | None = None) -> Membership:
        """Make exactly these replicas the members, one change at a time, and return the new membership.

        New ones are added first, and count once they have caught up. A member that answers at another address than
        before is recorded there. If the call is interrupted, the store works, and the call can be repeated.

        Args:
            locations: The members that stay, and blank replicas or former members.
            progress: Called with a description of each step.

        Raises:
            QuorumLost: There is no quorum, or there would be none, or a new replica does not catch up.
            MixedReplicas: A replica belongs to another store.
            BadConfig: A location is invalid, or is listed twice.
            UpgradeRequired: A replica runs a release that is too old for the store.
        """
        addresses = addresses_of(locations)
        report = progress or (lambda step: None)
        addresses_of([*addresses, *set(self._transport.listed).difference(addresses)])
        if len(addresses) > MAX_MEMBERS:
            raise BadConfig(f"a store has at most {MAX_MEMBERS} members")
        self._transport.prepare(addresses)
        statuses = self._ask_all(addresses, GetStatus(ANY), timeouts.ANSWER)
        self._introduce(statuses)
        leader = self._leader_status()
        _require_level(statuses, leader["level"])
        wanted = self._wanted(statuses, membership_from_wire(leader["members"]))
        best: tuple[int, ...] = ()
        while True:
            leader = self._leader_status()
            current = membership_from_wire(leader["members"])
            wanted = _with_current_ids(wanted, current)
            if set(current) == {MemberInfo(*pair) for pair in wanted.items()}:
                return current
            learners = self._ask_all(
                [member.address for member in current if not member.voter], GetStatus(ANY), timeouts.ANSWER
            )
            if (reached := (leader["membership_index"], *_catch_up(learners))) > best:
                best = reached
                deadline = time.monotonic() + self._client.timeout
            elif time.monotonic() > deadline:
                reasons = {
                    where: learner["reason"] if isinstance(learner, dict) else str(learner)
                    for where, learner in learners.items()
                }
                details = "; ".join(f"{address}: {reason}" for address, reason in reasons.items())
                raise QuorumLost(
                    f"the change has made no progress for {self._client.timeout:g} s ({details}); run it again, or "
                    "with the earlier members",
                    reasons=reasons,
                )
            if change := _next_change(current, wanted):
                with contextlib.suppress(MembershipBusy):
                    self._client.request(
                        protocol.Reconfigure(ANY, leader["membership_index"], change[1]), doubts=[]
                    )
                    report(change[0])
                    continue
            time.sleep(timeouts.TICK / 2)

    def add_member(self, location: Location, *, progress: Progress | None = None) -> Membership:
        """Add one replica. The result and the errors are those of `set_members`."""
        address = address_of(location)
        others = [member.address for member in self.members() if member.address != address]
        return self.set_members([*others, address], progress=progress)

    def remove_member(self, location: Location, *, progress: Progress | None = None) -> Membership:
        """Remove one replica, given by its location or its id. It need not answer. Otherwise like `set_members`."""
        members = self.members()
        others = [
            member.address
            for member in members
            if location != member.id and address_of(location) != member.address
        ]
        if len(others) == len(members):
            raise BadConfig(f"{location} is not a member; the members are {', '.join(others)}")
        if not others:
            raise BadConfig("the last member cannot be removed")
        return self.set_members(others, progress=progress)

    def compare(self) -> dict[str, Any]:
        """Have each member verify its table, and compare their hashes at one revision. Raises QuorumLost.

        Large values are not read; `scrub` does that.

        Returns:
            `revision`; `replicas`, which has a `hash` or an `error` for each address; and `ok` if all hashes are equal.
        """
        problems = self._for_each([member.address for member in self.members()], self._verify_table)
        result = self._client.commit(Batch(), frees_space=True)
        assert result is not None
        hashes = self._ask_members(protocol.GetHash(self._transport.store, result.revision))
        hashes |= {address: problem for address, problem in problems.items() if problem}
        replicas = {
            address: {"hash": f"{digest % (1 << 64):016x}", "error": ""}
            if isinstance(digest, int)
            else {"hash": None, "error": str(digest or "it was restarted meanwhile")}
            for address, digest in hashes.items()
        }
        ok = len({row["hash"] for row in replicas.values()}) == 1 and not any(
            replica["error"] for replica in replicas.values()
        )
        return {"revision": result.revision, "ok": ok, "replicas": replicas}

    def check(self, key: bytes) -> dict[str, tuple[Row | None, str] | LailaError]:
        """Have each member verify a key. Return, by address, its row and its damage, or why it does not answer."""
        try:
            self._client.get([key], values=False)
        except QuorumLost:
            members = [row["address"] for row in self.status()["replicas"]]
            answers = self._ask_all(
                members, protocol.Check(self._transport.store, key, 0), self._client.timeout
            )
        else:
            answers = self._ask_members(protocol.Check(self._transport.store, key, self._client.seen))
        return {
            address: answer
            if isinstance(answer, LailaError)
            else (answer[0] and Row._make(answer[0]), answer[1])
            for address, answer in answers.items()
        }

    def scrub(
        self,
        addresses: Iterable[str] | None = None,
        *,
        rate: float | None = None,
        progress: Progress | None = None,
    ) -> dict[str, Any]:
        """Have members read and verify everything that they store, and replace damaged values from the others.

        Args:
            addresses: The members to scrub. Defaults to all, one after the other.
            rate: The most bytes to read per second. Unlimited by default.
            progress: Called with a description after each few megabytes.

        Returns:
            `ok` if nothing was wrong; and `replicas`, with `rows`, `bytes`, `error`, and for each address the keys that
            were `repaired` or are `lost`.
        """
        members = addresses or [row["address"] for row in self.status()["replicas"]]
        replicas = {
            address: self._scrub(address, rate, progress or (lambda step: None)) for address in members
        }
        ok = not any(row["repaired"] or row["lost"] or row["error"] for row in replicas.values())
        return {"ok": ok, "replicas": replicas}

    def recover(self, *, lost: Sequence[Location] = (), progress: Progress | None = None) -> dict[str, Any]:
        """Go on from the member with the latest log, after a majority has lost its data. **Writes may be lost.**

        If the store has a quorum, this only raises its revision, so that clients accept disks that were rolled back.

        Args:
            lost: The members that do not answer and will never return. All others must answer, with or without data.
            progress: Called with a description of each step.

        Returns:
            `survivor`, the address whose data the store has now, or None if there was a quorum; the `revision` up to
            which it had applied its log; and the addresses that were `rebuilt` from it.

        Raises:
            QuorumLost: A member does not answer, and is not in `lost`. It is safe to repeat the call.
            NotFound: No replica has any data.
        """
        gone = set(map(address_of, lost))
        report = progress or (lambda step: None)
        statuses = self._survey(timeouts.ANSWER)
        deadline = time.monotonic() + timeouts.ANSWER
        while _may_elect(statuses) and time.monotonic() < deadline:
            time.sleep(timeouts.TICK)
            statuses = self._survey(timeouts.ANSWER)
        if _has_quorum(statuses):
            self._client.request(protocol.SkipTo(ANY, revision_floor(), begins_history=True), doubts=[])
            return {"survivor": None, "revision": None, "rebuilt": []}
        answered = {status["id"]: (address, status) for address, status in _answered(statuses).items()}
        holders = [pair for pair in answered.values() if pair[1]["last_index"]]
        _require_answers(statuses, gone)
        if not holders:
            doubts = "".join(
                f"; {where}: {one['refusal']}" for where, one in answered.values() if one["refusal"]
            )
            raise NotFound(f"no replica that answers has any data{doubts}. If no other has, restore a backup")
        address, best = max(
            holders, key=lambda pair: (pair[1]["epoch"], pair[1]["last_term"], pair[1]["last_index"])
        )
        if foreign := [
            member_address
            for member_address, status in answered.values()
            if status["store"] not in ("", best["store"])
        ]:
            raise MixedReplicas(f"{foreign[0]} belongs to another store; give it an empty directory first")
        others = [
            member_address
            for member_address, status in answered.values()
            if status is not best and member_address not in gone
        ]
        _require_level({other: statuses[other] for other in others}, best["level"])
        epoch = (
            max(revision_floor(), best["revision"], *(status["epoch"] for _, status in answered.values())) + 1
        )
        report(f"continuing from {address}")
        self._ask_all(others, protocol.Reset(ANY, epoch), timeouts.ANSWER)
        fresh = self._all_answers([address, *others])
        if any(status["last_index"] for member_address, status in fresh.items() if member_address != address):
            raise QuorumLost("a member has kept its old data; run the command again")
        members = _recorded(fresh, {id: where for id, where, _ in best["members"]})
        request = protocol.Found(
            best["store"], best["store"], epoch, members, epoch + best["last_index"], time.time()
        )
        self._transport.to_member(address, request, timeouts.ANSWER)
        self._client.request(protocol.Barrier(ANY), allowance=best["bytes"] / 1e6)
        return {"survivor": address, "revision": best["revision"], "rebuilt": others}

    def create(self, addresses: Sequence[str], *, restoring: bool = False) -> bool:
        """Create a store on these replicas if all of them are blank, and return whether this call did.

        Whoever is `restoring` a backup has given up the former store, so its silent members are no obstacle then.
        """
        statuses = self._all_answers(addresses)
        store = store_id(status["id"] for status in statuses.values())
        if any(status["last_index"] or status["store"] not in ("", store) for status in statuses.values()):
            return False
        if len({status["id"] for status in statuses.values()}) < len(addresses):
            raise BadConfig(
                "two of the listed addresses lead to the same replica; list each node by its own address"
            )
        if len(addresses) > MAX_MEMBERS:
            raise BadConfig(f"a store has at most {MAX_MEMBERS} members")
        for address, status in statuses.items():
            former = [one for one in status["former_members"] if one not in statuses]
            if refusal := status["refusal"] or self.former_store(former, given_up=restoring):
                raise MixedReplicas(f"no new store is created on {address}, because {refusal}")
        supported = min(status["supported_level"] for status in statuses.values())
        level = max(1, supported - 1)  # the previous release can open it
        first = min(statuses, key=lambda address: statuses[address]["id"])
        try:
            request = protocol.Found(ANY, store, 0, _recorded(statuses, {}), revision_floor(), level=level)
            self._transport.to_member(first, request, timeouts.ANSWER)
        except MixedReplicas:
            if not self._transport.to_member(first, GetStatus(ANY), timeouts.ANSWER)["store"]:
                raise
            return False
        # In directories every program is a member, and a later one may be of the previous release.
        if level < supported and any(map(is_node, addresses)):
            deferred_level.allow(self._client, supported)
        return True

    def former_store(self, former_members: Iterable[str], *, given_up: bool = False) -> str:
        """Return why a blank node may still belong to a store with these members, or "" if none of them has one."""
        statuses = self._ask_all(filter(is_node, former_members), GetStatus(ANY), timeouts.ANSWER)
        for address, status in statuses.items():
            if not given_up and not isinstance(status, dict | UnknownService):
                return (
                    f"{address} may have its store, and does not answer; start it. If it is gone for good, restore a "
                    "backup, or use another directory"
                )
            if isinstance(status, dict) and status["last_index"]:
                return f"{address} has its store, and rebuilds it while a majority works"
        return ""

    def _leader_status(self) -> dict[str, Any]:
        while True:
            self._client.request(protocol.Barrier(ANY))  # only a leader with a quorum answers it
            status: dict[str, Any] = self._client.request(GetStatus(ANY))
            if _leads(status):
                return status

    def _ask_all(self, addresses: Iterable[str], request: Request, timeout: float) -> Statuses:
        return self._for_each(addresses, lambda address: self._transport.to_member(address, request, timeout))

    def _for_each(self, addresses: Iterable[str], call: Callable[[str], Any]) -> Statuses:
        """Return, by address, the result of a call or its error."""

        def outcome(address: str) -> Any:
            try:
                return call(address)
            except LailaError as error:
                return error

        listed = list(addresses)
        if all(map(is_node, listed)):
            answers = in_parallel(outcome, listed)
            return {address: answers[address] for address in listed}
        return {address: outcome(address) for address in listed}

    def _ask_members(self, request: Request) -> Statuses:
        addresses = [member.address for member in self.members()]
        return self._ask_all(addresses, request, self._client.timeout)

    def _all_answers(self, addresses: Sequence[str]) -> Statuses:
        statuses = self._ask_all(addresses, GetStatus(ANY), timeouts.ANSWER)
        if errors := _errors(statuses):
            details = "; ".join(f"{address}: {error}" for address, error in errors.items())
            raise QuorumLost(f"all replicas of a new store must answer ({details})", reasons=errors)
        return statuses

    def _survey(self, timeout: float) -> Statuses:
        """Ask the listed replicas, and the members that they name. If all have lost their data, ask the former ones."""
        statuses = dict[str, Any]()
        unknown = self._transport.listed
        while unknown:
            statuses |= self._ask_all(unknown, GetStatus(ANY), timeout)
            answered = _answered(statuses).values()
            ids = {status["id"] for status in answered}
            latest = self._latest(statuses)
            if latest is not None and latest["members"]:
                named = [address for id, address, _ in latest["members"] if id not in ids]
            else:
                named = [address for status in answered for address in status["former_members"]]
            unknown = [address for address in dict.fromkeys(named) if address not in statuses]
        return statuses

    def _latest(self, statuses: Statuses) -> dict[str, Any] | None:
        """Return the status of the leader, or else that with the latest membership."""
        known = [status for status in _answered(statuses).values() if status["store"]]
        store = self._transport.store or next((status["store"] for status in known), "")
        ranked = [
            ((member["epoch"], _leads(member) and member["term"], member["membership_index"]), number, member)
            for number, member in enumerate(known)
            if member["store"] == store
        ]
        return max(ranked)[2] if ranked else None

    def _relayed_leader(self, follower: dict[str, Any], timeout: float) -> Statuses:
        """Ask the leader that a follower names through that one, as behind a tunnel. Return nothing if that fails."""
        if not follower["leader"] or not all(map(is_node, self._transport.listed)):
            return {}
        try:
            leader = self._transport.to_leader(GetStatus(ANY), time.monotonic() + timeout)
        except LailaError:
            return {}
        return {address: leader for id, address, _ in leader["members"] if id == leader["id"]}

    def _introduce(self, statuses: Statuses) -> None:
        """Tell members where the others are now, since they cannot elect a leader if a majority has moved."""
        known = {address: status for address, status in _answered(statuses).items() if status["members"]}
        if known and not any(map(_leads, known.values())):
            recorded = {id: address for status in known.values() for id, address, _ in status["members"]}
            moved = {
                member.id: member.address
                for member in _recorded(known, recorded)
                if recorded.get(member.id) != member.address
            }
            if moved:
                self._ask_all(known, protocol.Introduce(ANY, moved), timeouts.ANSWER)

    def _wanted(self, statuses: Statuses, members: Membership) -> dict[str, str]:
        """Return the address of each wanted member, by id."""
        ids = {member.address: member.id for member in members}
        answered = _answered(statuses)
        for address, status in statuses.items():
            if address in ids:
                continue
            if address not in answered:
                raise QuorumLost(f"the new replica {address} does not answer: {status}")
            if status["store"] not in ("", self._transport.store):
                raise MixedReplicas(f"{address} belongs to another store; give it an empty directory first")
        wanted = {
            member.id: member.address
            for member in _recorded(answered, {id: address for address, id in ids.items()})
        }
        wanted |= {ids[address]: address for address in statuses if address not in answered}
        if len(wanted) < len(statuses):
            raise BadConfig("two of the listed addresses lead to the same replica; list each one once")
        return wanted

    def _verify_table(self, address: str) -> str:
        """Have a member read its whole table. Return what was wrong, or ""."""

        def ask(request: Request) -> Any:
            return self._transport.to_member(address, request, self._client.timeout)

        store = self._transport.store
        with self._transport.exclusive():
            snapshot, *_ = ask(protocol.OpenSnapshot(store, 0))
            try:
                while not ask(protocol.Verify(store, snapshot)):
                    pass
            except NotLeader:
                return _STOPPED
            finally:
                with contextlib.suppress(LailaError):
                    ask(protocol.CloseSnapshot(store, snapshot))
        return ""

    def _scrub(self, address: str, rate: float | None, report: Progress) -> dict[str, Any]:
        totals: dict[str, Any] = {"rows": 0, "bytes": 0, "repaired": [], "lost": [], "error": ""}

        def ask(request: Request) -> Any:
            return self._transport.to_member(address, request, timeouts.SCRUB)

        store = self._transport.store
        began = time.monotonic()
        after = b""
        try:
            if self._verify_table(address):  # the member replaces its table at once, if its rows are intact
                if self._verify_table(address) or not ask(GetStatus(store))["last_index"]:
                    return totals | {"error": "its table is damaged, so it is being rebuilt"}
                totals["repaired"].append("(the table)")
            while after is not None:
                after, rows, size, suspect = ask(protocol.Scrub(store, after))
                totals["rows"] += rows
                totals["bytes"] += size
                for key in suspect:
                    try:
                        if ask(protocol.Repair(store, key)):
                            totals["repaired"].append(key[1:].decode())
                    except NotFound, Corrupt:
                        totals["lost"].append(key[1:].decode())
                report(f"{address}: {totals['rows']:,} rows")
                if rate:
                    time.sleep(max(0.0, began + totals["bytes"] / rate - time.monotonic()))
        except NotLeader:
            totals["error"] = _STOPPED
        except LailaError as error:
            totals["error"] = str(error)
        return totals


def _answered(statuses: Statuses) -> dict[str, dict[str, Any]]:
    return {address: status for address, status in statuses.items() if isinstance(status, dict)}


def _errors(statuses: Statuses) -> dict[str, str]:
    return {address: str(error) for address, error in statuses.items() if isinstance(error, LailaError)}


def _leads(status: Any) -> bool:
    return isinstance(status, dict) and status["leader"] == status["id"]


def _require_answers(statuses: Statuses, gone: set[str]) -> None:
    """Raise QuorumLost if a member has not answered, and is not among the addresses that are `gone`."""
    silent = {address: error for address, error in _errors(statuses).items() if address not in gone}
    if silent:
        raise QuorumLost(
            f"nothing was changed: {', '.join(silent)} did not answer, and may have later writes. Start them, with "
            "their disks or empty ones, and try again: a new address can take half a minute to reach all DNS "
            "caches. If they will never return, name each with --lost",
            reasons=silent,
        )


def _require_level(statuses: Statuses, level: int) -> None:
    for address, status in _answered(statuses).items():
        if status["supported_level"] < level:
            raise UpgradeRequired(f"{address} cannot be a member: {_too_old(status, level)}")


def _too_old(status: dict[str, Any], level: int) -> str:
    return (
        f"it runs laila {status['software']}, which lacks the store's compatibility level {level}; upgrade it"
    )


def _has_quorum(statuses: Statuses) -> bool:
    """Whether there is a leader that a majority answers. One that has lost it steps down only after a second."""
    for status in filter(_leads, statuses.values()):
        voters = [
            status["followers"].get(id, {}).get("problem") for id, _, voter in status["members"] if voter
        ]
        if 2 * sum(not problem for problem in voters) > len(voters):
            return True
    return False


def _may_elect(statuses: Statuses) -> bool:
    """Whether there is no leader, although a majority of some member's voters answers."""
    known = _answered(statuses).values()
    ids = {status["id"] for status in known}
    voters = [{id for id, _, voter in status["members"] if voter} for status in known]
    return not _has_quorum(statuses) and any(2 * len(group & ids) > len(group) for group in voters)


def _recorded(statuses: Statuses, known: dict[str, str]) -> Membership:
    """Return the members that answered, with the addresses to record: those that they advertise, if usable."""

    def choose(address: str, status: dict[str, Any]) -> str:
        advertised: str = status["advertised"]
        if is_usable(advertised, address):
            return advertised
        return known.get(status["id"], address) if is_node(address) and is_loopback(address) else address

    chosen = [choose(address, status) for address, status in statuses.items()]
    addresses = chosen if len(set(chosen)) == len(chosen) else list(statuses)
    return tuple(
        MemberInfo(status["id"], address)
        for status, address in zip(statuses.values(), addresses, strict=True)
    )


def _with_current_ids(wanted: dict[str, str], current: Membership) -> dict[str, str]:
    """Leave it to the leader to replace a member that has another id now, because it has lost its data."""
    ids = {member.address: member.id for member in current}
    return {id if id in ids.values() else ids.get(address, id): address for id, address in wanted.items()}


def _catch_up(learners: Statuses) -> tuple[int, int]:
    """Return numbers that grow while learners catch up, from the log or from a snapshot."""
    statuses = _answered(learners).values()
    return sum(status["last_index"] for status in statuses), sum(status["received"] for status in statuses)


def _next_change(current: Membership, wanted: dict[str, str]) -> tuple[str, Membership] | None:
    """Return the description and the result of the next step, or None while a learner is catching up."""
    for member in current:
        if member.id not in wanted and (not member.voter or member.address in wanted.values()):
            return f"removed {member.address}", tuple(other for other in current if other != member)
    moved = tuple(member._replace(address=wanted.get(member.id, member.address)) for member in current)
    if moved != current:
        return "recorded the new addresses", moved
    new = [
        MemberInfo(id, address, voter=False)
        for id, address in wanted.items()
        if all(id != member.id for member in current)
    ]
    if new and len(current) < MAX_MEMBERS:
        return f"added {new[0].address}, which counts once it has caught up", (*current, new[0])
    leaving = next((member for member in current if member.id not in wanted), None)
    if leaving is None or not all(member.voter for member in current):
        return None
    return f"removed {leaving.address}", tuple(other for other in current if other != leaving)


def _behind_foreign_address(seen_by_leader: dict[str, Any]) -> dict[str, Any]:
    """Describe a member at whose address another store has answered. Its peers may resolve that address otherwise."""
    if not seen_by_leader or seen_by_leader["problem"]:
        return {
            "state": FOREIGN,
            "error": "it belongs to another store, unless its address leads elsewhere from this machine",
        }
    return {
        "state": BEHIND if seen_by_leader["behind"] else OK,
        "lag": seen_by_leader["lag"],
        "error": "this is the leader's view: from this machine, its address leads to a node of another cluster",
    }


def _row(member: MemberInfo, status: Any, latest: dict[str, Any]) -> dict[str, Any]:
    """Describe one member, by its own status and the leader's."""
    row: dict[str, Any] = {"id": member.id, "address": member.address, "voter": member.voter, "leader": False}
    row |= dict.fromkeys((*_REPORTED, "lag", "version")) | {"cannot_reach": {}}
    seen_by_leader = latest.get("followers", {}).get(member.id, {})
    if not isinstance(status, dict):
        return row | {"state": UNREACHABLE, "error": str(status)}
    if status["store"] not in ("", latest["store"]):
        return row | _behind_foreign_address(seen_by_leader)
    row |= {name: status[name] for name in _REPORTED} | {"version": status["software"]}
    state = status["state"]
    error = status["reason"]
    lag = seen_by_leader.get("lag", status["lag"])
    if status["supported_level"] < latest.get("level", 1):
        state = BEHIND
        error = _too_old(status, latest["level"])
    elif status["id"] != member.id:
        state = BLANK if state == BLANK else REBUILDING
        error = _LOST
    elif not member.voter:
        state = REBUILDING
        error = error or "it is catching up"
    elif state == OK and seen_by_leader.get("problem"):
        state = BEHIND
        error = f"the leader reports: {seen_by_leader['problem']}"
    elif state == OK and status["missing"]:
        error = f"it lacks {status['missing']:,} large values that no other member offers; see `laila replicas scrub`"
    return row | {"state": state, "error": error, "lag": lag, "leader": status is latest and _leads(status)}
