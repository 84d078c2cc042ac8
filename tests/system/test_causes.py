"""Whatever reads the causes of an error ends at a cycle."""

import errno
from itertools import islice

from laila.servers.server_address import causes
from laila.system.files.reserve import is_full
from laila.system.runtime.causes import cause_chain
from laila.system.runtime.interrupts import is_interrupt


def in_a_cycle(*errors):
    for error, cause in zip(errors, [*errors[1:], errors[0]], strict=True):
        error.__cause__ = cause
    return errors[0]


def test_each_cause_is_yielded_once():
    errors = [ValueError(), KeyError(), OSError()]
    for chain in (cause_chain, causes):
        assert list(islice(chain(in_a_cycle(*errors)), 10)) == errors


def test_a_full_disk_and_an_interrupt_are_found_in_a_cycle():
    assert is_full(in_a_cycle(ValueError(), OSError(errno.ENOSPC, "full")))
    assert is_interrupt(in_a_cycle(ValueError(), KeyboardInterrupt()))
    neither = in_a_cycle(ValueError(), OSError(errno.EIO, "broken"))
    assert not is_full(neither)
    assert not is_interrupt(neither)
