"""The states of a replica, as status reports name them."""

OK = "ok"
BEHIND = "behind"
"""A voter that lacks what the leader had `timeouts.LAG` seconds ago, or is out of its reach, or whose disk hangs."""
REBUILDING = "rebuilding"
"""The replica is a learner, or waits to become one."""
BLANK = "blank"
NO_QUORUM = "no-quorum"
REMOVED = "removed"
UNREACHABLE = "unreachable"
FOREIGN = "foreign"
"""The replica belongs to another store."""
STATES = (OK, BEHIND, REBUILDING, BLANK, NO_QUORUM, REMOVED, UNREACHABLE, FOREIGN)
