"""Checkers: pure functions that find violations in recorded operations, so a saved history can be judged again.

A checker reports a violation only when no other explanation is possible. An operation takes effect between its start
and its end. An unacknowledged operation may take effect at any later time, or never.

Such an operation can *excuse* what would otherwise be a violation, such as a missing message. A judgement that relies
on excuses reports how many it needed, and is unknown if the history proves nothing without them.
"""
