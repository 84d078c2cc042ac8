"""Drivers run the nodes of a lab: as processes, containers, compose services, remote processes or pods.

`base` defines what every driver does, `capabilities` what only some can do, and `registry` selects a driver by name.
"""

from laila.lab.drivers.registry import DRIVERS, Choice, choose, limitations, make

__all__ = ["DRIVERS", "Choice", "choose", "limitations", "make"]
