"""Agents measure the time since a heartbeat with the wall clock."""

import time
import types

import broken


@broken.when_imported("laila.agents.liveness")
def follows_the_wall_clock(module):
    honest, wall = module.VolumeClock.__init__, types.SimpleNamespace(now=time.time, wall=time.time)
    module.VolumeClock.__init__ = lambda self, directory, _, **more: honest(self, directory, wall, **more)
