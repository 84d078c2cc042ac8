"""The one race experiment: requests alone, sequentially, overlapped at each hold, and replayed.

`planning` picks the requests from a recording, and `experiment` runs them on a `Stage`. `rewind` is the fast stage,
which undoes rows. The slow one runs the test again, and is in `campaign.command.rerun`. `in_process` is
the stage for an application that runs in the process of its tests.
"""
