"""Threads, clocks, timers, forks, interrupts and the end of a process."""
