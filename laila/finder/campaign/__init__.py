"""Campaigns: the lab chooses faults by itself until a rule is violated, and then shrinks the schedule."""
