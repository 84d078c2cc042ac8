"""Threads, timers, forks, interrupts and the end of a process."""
