"""All durations of the replication engine, in seconds. No decision about safety depends on any of them."""

TICK = 0.1
"""Seconds between two heartbeats. An election begins after 10 to 20 ticks without a leader."""
RETRY = 0.5
"""Seconds before a lost member is dialed again, and before a failed directory or transfer is tried again."""
CHECKPOINT = 2.0
"""Seconds between two checkpoints of the table, while it changes."""
LAG = 3.0
"""Seconds that a member may be behind or silent and still count. A blank one listens that long for a store."""
ANSWER = 5.0
"""Seconds in which one member must answer a request that needs no quorum."""
LEASE = 10.0
"""Seconds after which the lock of a dead writer expires."""
LONG_POLL = 15.0
"""Seconds for which a member holds a request for news."""
NO_PROGRESS = 30.0
"""Seconds without progress after which a call fails, and the lease of an upload or a snapshot ends."""
HISTORY = 300.0
"""Seconds for which replaced versions are kept for watches."""
SCRUB = 7 * 24 * 3600.0
"""Seconds between two verifications of all that a node's member stores."""
