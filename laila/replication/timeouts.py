"""All durations of the replication engine, in seconds. No decision about safety depends on any of them."""

TICK = 0.1
"""Between two heartbeats. An election begins after 10 to 20 ticks without a leader."""
RETRY = 0.5
"""Before a lost member is dialed again, and before a failed directory or transfer is tried again."""
CHECKPOINT = 2.0
"""Between two checkpoints of the table, while it changes."""
LAG = 3.0
"""For which a member may be behind or silent and still count. A blank one listens that long for an existing store."""
ANSWER = 5.0
"""For one member to answer a request that needs no quorum."""
LEASE = 10.0
"""After which the lock of a dead writer expires."""
LONG_POLL = 15.0
"""For which a member holds a request for news."""
NO_PROGRESS = 30.0
"""After which a call fails, and the lease of an upload or a snapshot ends."""
HISTORY = 300.0
"""For which replaced versions are kept for watches."""
SCRUB = 7 * 24 * 3600.0
"""Between two verifications of all that a node's member stores."""
