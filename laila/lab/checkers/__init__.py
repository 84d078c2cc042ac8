"""Checkers: pure functions that find faults in recorded operations, so that a saved history can be judged again.

A checker reports a fault only when no other explanation is possible. An operation takes effect between its start and
its end. One without an acknowledgement may take effect at any later time, or never.

Such an operation can *excuse* what would otherwise be a fault, such as a missing message. A judgement that needs
excuses gives their number, and is unknown if the history shows nothing without them.
"""
