"""The table of calls in flight is read by one thread while another one changes it."""

import gc
from itertools import count
from types import SimpleNamespace

from laila.net.transport.multiplexer import Multiplexer


def test_a_call_is_found_while_others_are_sent():
    """A garbage collection can start at any allocation, and lets other threads run. Its callback stands for them."""
    pending = {number: (object(), None) for number in range(3 * gc.get_threshold()[0] + 5000)}
    wanted, _ = pending[4000]
    numbers = count(len(pending))

    def send_another(phase, info):
        pending[next(numbers)] = object(), None

    gc.callbacks.append(send_another)
    try:
        found = Multiplexer._requests_of(SimpleNamespace(pending=pending), wanted)
    finally:
        gc.callbacks.remove(send_another)
    assert found == [4000]
