"""The durations of the replicated store, and the clock that measures them."""

from __future__ import annotations

import time
from dataclasses import dataclass

from laila.common.clock import SYSTEM, Clock


@dataclass(frozen=True, kw_only=True)
class Timeouts:
    """The timeouts, intervals and delays of a replicated store, in seconds.

    The defaults suit a local network. A store passes its instance to every replica that it opens. For the deadline of
    a save or a load, use the `timeout` argument of `ReplicatedStore` instead.

    Example:
        Ask a second replica for the bytes of a version only after two seconds::

            from laila.stores.replicated.model.timeouts import Timeouts

            store = ReplicatedStore(replicas, timeouts=Timeouts(hedge_delay=2.0))
    """

    clock: Clock = SYSTEM
    """Measures all durations. Sleeps, and waits on locks and links, take real time regardless."""

    # -- calls to replicas --

    no_progress: float = 30.0
    """How long a call may make no progress, in a store without a `timeout`."""
    recent_progress: float = 3.0
    """How long after its last progress a transfer still counts as active. Links report progress twice a second."""
    poll_interval: float = 0.1
    """How often a waiting call checks its progress, its deadline, and the replicas that it is waiting for."""
    connect: float = 3.0
    """How long a call waits for a connection to a node: the first one, or one that the call itself requested."""
    busy_backoff: tuple[float, ...] = (0.02, 0.05, 0.1, 0.2, 0.5)
    """The delays between requests to a busy node. The last one repeats."""
    worker_idle: float = 5.0
    """How long an idle thread of a replica waits for work before it exits."""
    close: float = 5.0
    """How long closing waits for running calls, and for the last checkpoint. A dead disk must not block an exit."""

    # -- reads and writes --

    quorum_backoff: tuple[float, ...] = (0.05, 0.2)
    """The delays between the first attempts to reach a quorum."""
    replica_probe: float = 1.0
    """The timeout of one probe of the replicas that a call is waiting for."""
    collect_errors: float = 1.0
    """How long the remaining replicas have to report their errors once a quorum has become impossible."""
    hedge_delay: float = 0.25
    """How long a read that has a quorum of answers waits for the bytes before it asks another replica for them."""
    read_cache: float = 1.0
    """How long fetched bytes are reused. They are then fetched again, so that readers still find damaged replicas."""
    preferred_quorum: float = 1.0
    """How long after a round with all members only its fastest quorum is asked; also the longest wait for it."""
    preferred_quorum_min_wait: float = 0.05
    """The shortest wait for that quorum."""
    straggler: float = 0.05
    """How long a round whose first quorum disagrees waits for the remaining answers."""
    kept_ballot: float = 1.0
    """How long after a write of an entry the next one reuses its ballot, which saves a round unless it is contested."""
    edit_lease: float = 10.0
    """How long the lock of an `edit` must go without renewal before another process takes it over."""
    batch_linger: float = 0.25
    """The age at which a shared round is no longer joined or waited for."""
    batch: float = 2.0
    """The timeout of a shared round."""
    upload_stall: float = 0.1
    """How long an upload may send nothing and still count as fast."""
    upload_max_pause: float = 1.0
    """How long an upload may yield to faster ones; never more than a tenth of the time that the save has left."""
    running_puts: float = 2.0
    """How long `verify_replicas` waits for the store's own running puts of the name."""

    # -- membership --

    identity_cache: float = 1.0
    """How long a verified identity of a replica is trusted before it is read again."""
    all_members: float = 2.0
    """How long to wait for all members before a majority is enough."""
    creation: float = 5.0
    """How long to wait for the process that is creating the store to identify a replica listed under another path."""
    ballot_backoff: float = 0.02
    """The upper limit of the first random delay between Paxos ballots. It doubles after each ballot."""
    ballot_max_backoff: float = 1.0
    """The limit of that doubling."""
    reachability: float = 5.0
    """How long a node waits for the other nodes when it is asked whether it can reach them."""
    recovery_retry: float = 0.25
    """The delay before a recovery asks unreachable members again."""

    # -- background repair --

    compare_interval: float = 300.0
    """The interval between comparisons of the replicas' Merkle trees."""
    anti_entropy_poll: float = 5.0
    """How often the worker checks for the hints of other processes; also the first delay after a failed comparison."""
    hint_delay: float = 0.2
    """The delay between a new hint and its delivery, because more hints usually follow."""
    hint_ping: float = 5.0
    """How long a replica has to answer before its hints are delivered."""
    hint_backoff: float = 0.5
    """The first delay after a failed delivery. It doubles after each failure."""
    hint_max_backoff: float = 30.0
    """The limit of that doubling."""
    scrub_interval: float = 7 * 86_400.0
    """The interval between scrubs, which read all stored bytes."""
    scrub_retry: float = 3600.0
    """The longest delay before a scrub that could not read every replica is repeated."""
    scrub_turn: float = 1.0
    """The approximate length of one turn of a scrub. A single large file can take longer."""
    scrub_stall: float = 600.0
    """How long a replica may make no progress in a turn before it counts as hung."""

    # -- serving a replica --

    hung_call: float = 10.0
    """The age at which a call counts as hung on a dead disk."""
    transfer_idle: float = 60.0
    """How long an open transfer or scrub may go unused before it is dropped."""
    served_scrub_turn: float = 0.5
    """How long a scrub request runs before it yields to other calls. A name is always read to its end."""

    # -- storage --

    lock: float = 20.0
    """How long a call waits for a lock file."""
    scan_cache: float = 2.0
    """How long the steps of a comparison reuse one scan of all names."""
    slow_fsync: float = 0.01
    """If the first fsync of a group takes this long, the others run in parallel, which helps on network volumes."""
    checkpoint_interval: float = 0.5
    """The longest delay before a log segment is checkpointed; also the delay after a failed checkpoint."""
    entry_checkpoint_interval: float = 5.0
    """The same delay for a segment that has only entries."""
    log_idle: float = 0.05
    """How long without a put before a replica counts as idle, and checkpoints its log early."""
    orphan_age: float = 3600.0
    """How long bytes in a pool must be unreferenced before they are deleted."""
    slow_pool_put: float = 60.0
    """A put to a pool that takes longer than this checks afterwards that its bytes were not deleted as orphans."""
    unused_index: float = 90 * 86_400.0
    """How long a saved index may go unused before it is removed."""

    def from_monotonic(self, at: float) -> float:
        """Convert a `time.monotonic()` value, such as the time of a link's last progress, to the time of `clock`."""
        return at if self.clock is SYSTEM else self.clock.now() - (time.monotonic() - at)


DEFAULT_TIMEOUTS = Timeouts()
