"""A trial: clients work on a system all the time, faults are injected in turns, and checkers judge the operations.

`client` plays a workload's script on one client, `exits` watches the nodes, `trial` combines them with faults. None of
them depends on the kind of system.
"""
