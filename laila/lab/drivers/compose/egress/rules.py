"""The iptables rules that confine the bridges of one run, on the engine's machine. These functions only make text.

The names of a run's bridges share a prefix, and the rules see only packets that come from such an interface. A service
may answer, and may connect to the run's other bridges and to what `reachable` names. Everything else is refused.

The rules are in two tables. In `filter` they reject, so that a client fails at once. But engines and firewalls insert
their own rules at the top there, which may accept a packet first. So `security`, which comes next, drops the rest.

Docker drops a packet for a container on another bridge before these rules would see it, so that the client would wait
and nothing be listed. Two *shortcuts* lead past that. The copy is confined without them too, as with Docker's
nftables backend, whose own tables they cannot skip.

The kernel itself lists the refused destinations, as the entries of a `hashlimit` table.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.lab.topology.destinations import Network
from laila.system.host_port import format_address

_REFUSALS = {"filter": ("-p tcp -j REJECT --reject-with tcp-reset", "-j REJECT"), "security": ("-j DROP",)}
_HOOKS = ("INPUT", "FORWARD")
_PROGRAMS = ("iptables", "ip6tables")
_PROTOCOLS = ("tcp", "udp")
_THIS_MACHINE = "-m addrtype --dst-type LOCAL"
_DNS_PORT = 53
_IS_QUERY = '-m u32 --u32 "{}>>11&0xF=0"'
_DNS_HEADER = {4: "0>>22&0x3C@8", 6: "48"}
"""For each version of IP, where u32 finds the first word of a DNS message in UDP. That has the kind of the request."""
_KEPT_MILLISECONDS = 2_000_000_000
_ENTRY = re.compile(r"->(\S+):(\d+) ")


@dataclass(frozen=True, slots=True)
class Opening:
    """Addresses that the copy may connect to. Without a network, these are all addresses of the engine's machine."""

    network: Network | None
    port: int = 0
    """0 stands for all ports."""
    protocols: Sequence[str] = _PROTOCOLS


@dataclass(frozen=True, slots=True)
class NameServer:
    """A server that answers the copy's lookups, and gets no updates. Without a network, it is the bridge's own."""

    network: Network | None


def install_script(prefix: str, openings: Sequence[Opening | NameServer]) -> str:
    """Return the shell commands that confine the bridges whose names begin with the prefix."""
    return (
        f"iptables-restore -w 5 --noflush <<'END'\n{_tables(prefix, openings, 4)}\nEND\n"
        "if [ -e /proc/net/if_inet6 ]; then\n"
        f"ip6tables-restore -w 5 --noflush <<'END'\n{_tables(prefix, openings, 6)}\nEND\n"
        "fi\n"
        f"{_shortcuts(prefix, '-I')}"
    )


def removal_script(prefix: str) -> str:
    """Return the shell commands that remove as much of the rules as there is."""
    chain = _chain(prefix)
    unhook = "".join(f"-D {hook} -i {prefix}+ -j {chain}\\n" for hook in _HOOKS)
    return (
        f"{_shortcuts(prefix, '-D')}"
        f"for program in {' '.join(_PROGRAMS)}; do for table in {' '.join(_REFUSALS)}; do\n"
        f"if $program -w 5 -t $table -S {chain} >/dev/null 2>&1; then\n"
        f'printf "*$table\\n{unhook}-F {chain}\\n-X {chain}\\nCOMMIT\\n" | $program-restore -w 5 --noflush\n'
        "fi; done; done\n"
    )


def listing_script(prefix: str) -> str:
    """Return the shell commands whose output `refused` reads. They fail if the rules are gone."""
    return (
        f"cat /proc/net/ipt_hashlimit/{prefix}\n"
        f"if [ -e /proc/net/if_inet6 ]; then cat /proc/net/ip6t_hashlimit/{prefix}; fi\n"
    )


def refused(listing: str) -> list[str]:
    """Return the `address:port` of each entry in the kernel's list."""
    return sorted(
        format_address(str(ipaddress.ip_address(address)), int(port))
        for address, port in _ENTRY.findall(listing)
    )


def _chain(prefix: str) -> str:
    return f"laila-copy-{prefix}"


def _shortcuts(prefix: str, action: str) -> str:
    """Return the commands that insert or delete the shortcuts. A machine may lack the table or the chain of one."""
    shortcuts = (
        f"-t raw {action} PREROUTING -i {prefix}+ -j ACCEPT",  # this only ends the table, in which Docker 28 drops
        f"{action} DOCKER-USER -i {prefix}+ -j {_chain(prefix)}",  # older ones put their rules first with each network
    )
    return "".join(
        f"{program} -w 5 {shortcut} 2>/dev/null || true\n" for program in _PROGRAMS for shortcut in shortcuts
    )


def _tables(prefix: str, openings: Iterable[Opening | NameServer], version: int) -> str:
    chain = _chain(prefix)
    passing = [
        f"-o {prefix}+",
        "-m conntrack --ctstate ESTABLISHED,RELATED",
        "-p tcp ! --syn",  # it opens no connection, and may belong to one that the kernel has forgotten
        *(
            f"{_THIS_MACHINE} -p {protocol} --dport {PROBE_PORTS[0]}:{PROBE_PORTS[-1]}"
            for protocol in _PROTOCOLS
        ),
        *(match for opening in openings for match in _matches(opening, version)),
    ]
    if version == 6:
        passing += [
            f"-p ipv6-icmp --icmpv6-type neighbour-{kind}" for kind in ("solicitation", "advertisement")
        ]
    note = (
        f"-m addrtype ! --dst-type MULTICAST -m hashlimit --hashlimit-name {prefix} --hashlimit-upto 1/second "
        f"--hashlimit-mode dstip,dstport --hashlimit-htable-expire {_KEPT_MILLISECONDS} --hashlimit-htable-max 1024"
    )
    lines = []
    for table, refusals in _REFUSALS.items():
        rules = [f"{match} -j RETURN" for match in passing]
        rules += [f"-p {protocol} {note}" for protocol in _PROTOCOLS]
        lines += [f"*{table}", f":{chain} - [0:0]"]
        lines += [f"-A {chain} {rule}" for rule in (*rules, *refusals)]
        lines += [f"-I {hook} 1 -i {prefix}+ -j {chain}" for hook in _HOOKS]
        lines.append("COMMIT")
    return "\n".join(lines)


def _matches(opening: Opening | NameServer, version: int) -> Iterator[str]:
    """The engine may have translated a published port by now, so the address that was dialed counts too."""
    if opening.network is not None and opening.network.version != version:
        return
    if isinstance(opening, NameServer):
        yield from _lookups(opening, version)
        return
    for protocol in opening.protocols:
        port = f" --dport {opening.port}" if opening.port else ""
        if opening.network is None:
            yield f"-p {protocol}{port} {_THIS_MACHINE}"
        else:
            yield f"-p {protocol}{port} -d {opening.network}"
            dialed_port = f" --ctorigdstport {opening.port}" if opening.port else ""
            yield f"-p {protocol} -m conntrack --ctorigdst {opening.network}{dialed_port}"


def _lookups(server: NameServer, version: int) -> Iterator[str]:
    """TCP does not pass to a real server, because its first packet does not tell a lookup from an update."""
    if server.network is None:
        for protocol in _PROTOCOLS:
            yield f"-p {protocol} --dport {_DNS_PORT} {_THIS_MACHINE} --limit-iface-in"
    else:
        yield f"-p udp --dport {_DNS_PORT} -d {server.network} {_IS_QUERY.format(_DNS_HEADER[version])}"
