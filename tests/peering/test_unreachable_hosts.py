"""A router reports that a host is unreachable, as a cluster's network does for the address of a deleted pod."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.real, pytest.mark.linux]

# It runs in a new network namespace. `ip netns` keeps the router's in /run, which is private too.
BEHIND_A_ROUTER = """
set -e
mount -t tmpfs tmpfs /run
ip netns add router
ip link add name inner type veth peer name outer netns router
ip address add 198.18.0.1/24 dev inner
ip link set inner up
ip -netns router address add 198.18.0.2/24 dev outer
ip -netns router link set outer up
ip -netns router link set lo up
ip -netns router route add unreachable 198.19.0.0/16
ip netns exec router sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'
ip route add default via 198.18.0.2
exec "$@"
"""
DIAL = """
import laila
from laila.net.transport.channel import Channel
from laila.trust.secret import new_secret

events = []
ready = Channel.ready
Channel.ready = lambda channel, mask: (events.append(mask), ready(channel, mask))
try:
    laila.add_peer("198.19.0.1:7400", new_secret())
except laila.errors.LailaError as error:
    print(error)
assert len(events) == 1, f"the I/O thread was woken {len(events)} times"
"""
UNSHARE = ["unshare", "--net", "--mount"]


def test_a_dialer_gives_up_on_an_error_that_arrives_while_it_still_connects() -> None:
    """Linux then reports the error without making the socket writable, and goes on trying for two minutes."""
    if not (shutil.which("ip") and shutil.which("unshare")) or subprocess.call([*UNSHARE, "true"]):
        pytest.skip("needs iproute2, and the right to create namespaces")
    command = [*UNSHARE, "sh", "-c", BEHIND_A_ROUTER, "sh", sys.executable, "-c", DIAL]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert "198.19.0.1:7400 cannot be reached: No route to host" in done.stdout
