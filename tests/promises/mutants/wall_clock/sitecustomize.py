"""Agents measure the time since a heartbeat with the wall clock."""

import time

import broken


@broken.when_imported("laila.agents.liveness")
def follows_the_wall_clock(module):
    class WallClock(module.Clock):
        now = staticmethod(time.time)

    honest, wall = module.VolumeClock.__init__, WallClock()
    module.VolumeClock.__init__ = lambda self, directory, _, **more: honest(self, directory, wall, **more)
