"""The states of a replica, as status reports name them."""

OK = "ok"
BEHIND = "behind"
"""It is a voter, but lacks what the leader had `timeouts.LAG` seconds ago, or the leader does not reach it."""
REBUILDING = "rebuilding"
"""It is a learner, or waits to become one."""
BLANK = "blank"
NO_QUORUM = "no-quorum"
REMOVED = "removed"
UNREACHABLE = "unreachable"
FOREIGN = "foreign"
"""It belongs to another store."""
STATES = (OK, BEHIND, REBUILDING, BLANK, NO_QUORUM, REMOVED, UNREACHABLE, FOREIGN)
