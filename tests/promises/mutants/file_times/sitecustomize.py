"""A program that opens a directory of agents compares file times with its own wall clock."""

import time

import broken


@broken.when_imported("laila.agents.liveness")
def uses_its_own_clock(module):
    module._kernel_time = time.time_ns
