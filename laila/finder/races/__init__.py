"""The race experiment: requests alone, sequentially, overlapped at each hold, and replayed.

`experiment` runs the requests on a `Stage`. `end_to_end` has the stages for services in containers, and `in_process`
the one for an application that runs in the process of its tests.
"""
