"""The packet filters of faults, in iptables."""

from __future__ import annotations

import contextlib
import ipaddress
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from laila.lab.remote.fault_agent.system import (
    AgentError,
    find_program,
    run,
)

EXEMPT = "-j RETURN"
TABLES = {4: "iptables", 6: "ip6tables"}
"""The program for each IP version."""


class Tables:
    """Manages iptables rules, and ip6tables rules for IPv6 peers, with one chain per fault and table.

    No chain affects the TCP connections in `spare`, each of which is `CLIENT,SERVER,PORT`. `journal` is a
    directory with an empty file named after each fault, so that another program can clear them. With `disabled`,
    iptables is never run.
    """

    def __init__(self, spare: Sequence[str] = (), journal: str = "", disabled: bool = False) -> None:
        self._journal = journal
        self._exempt_rules: dict[int, list[str]] = {version: [] for version in TABLES}
        for ends in spare:
            client, server, port = ends.split(",")
            self._exempt_rules[ipaddress.ip_address(client).version] += [
                f"-p tcp -s {client} -d {server} --dport {port} {EXEMPT}",
                f"-p tcp -s {server} -d {client} --sport {port} {EXEMPT}",
            ]
        self._programs = {
            version: find_program(name, f"{name}-nft", f"{name}-legacy")
            for version, name in TABLES.items()
            if not disabled
        }
        self._chains: dict[str, set[tuple[str, str]]] = {}
        """For each fault that was installed here, the programs and tables that have its chain."""

    def install(self, name: str, table: str, hooks: list[str], rules: list[str]) -> None:
        """Create a fault's chain and insert it at the top of the hooks, or replace its rules.

        Each of the `rules` begins with a source (-s) or destination (-d) address. The change is atomic for each IP
        version.
        """
        if not self._programs:
            raise AgentError("this agent cannot change the network: it was started with --measure-only")
        if self._journal:
            Path(self._journal, name).touch()
        chain = f"LAILA-{name}"
        if name in self._chains:  # looking for it takes longer than changing it
            with contextlib.suppress(AgentError):  # another program has removed it
                self._write(chain, table, hooks, rules, self._chains[name])
                return
        existing = {(program, its) for program, its, line in self._saved() if line.startswith(f":{chain} ")}
        self._write(chain, table, hooks, rules, existing)
        self._chains[name] = existing

    def _write(
        self, chain: str, table: str, hooks: list[str], rules: list[str], existing: set[tuple[str, str]]
    ) -> None:
        """Write a chain. `existing` has the programs and tables that have it, and is kept up to date."""
        for version, program in self._programs.items():
            mine = [rule for rule in rules if (":" in rule.split()[1]) == (version == 6)]
            if not mine and (program, table) not in existing:
                continue
            if not program:
                raise AgentError(f"{TABLES[version]} is not installed; install iptables")
            lines = [f"-A {chain} {rule}" for rule in (*self._exempt_rules[version], *mine)]
            if (program, table) in existing:
                lines = [f"-F {chain}", *lines]
            else:
                lines = [f":{chain} - [0:0]", *lines, *(f"-I {hook} 1 -j {chain}" for hook in hooks)]
            self._change(program, table, lines)
            existing.add((program, table))

    def remove(self, name: str) -> None:
        """Remove the chains of a fault."""
        chain = f"LAILA-{name}"
        changes = dict[tuple[str, str], list[str]]()
        self._chains.pop(name, None)
        for program, table, line in self._saved():
            if line.startswith(f":{chain} "):
                changes[program, table] = [f"-F {chain}", f"-X {chain}"]
            elif line.endswith(f" -j {chain}"):
                changes[program, table].insert(0, f"-D {line.split()[2]} -j {chain}")
        for (program, table), lines in changes.items():
            self._change(program, table, lines)

    def names(self) -> set[str]:
        """The faults that have a chain."""
        return {line.split()[0][7:] for _, _, line in self._saved() if line.startswith(":LAILA-")}

    def packets(self, name: str) -> Counter[str]:
        """Count the packets that a fault's rules have matched, by comment. Rules without one are under `""`."""
        counts = Counter[str]()
        for _, _, line in self._saved():
            if f" -A LAILA-{name} " in line and not line.endswith(EXEMPT):
                comment = line.partition(" --comment ")[2].strip('" ')
                counts[comment] += int(line[1:].partition(":")[0])
        return counts

    def _saved(self) -> Iterator[tuple[str, str, str]]:
        """Yield program, table and line of all chains (`:NAME …`), then of all rules (`[PACKETS:BYTES] -A NAME …`)."""
        for version, program in self._programs.items():
            try:
                lines = run([f"{program}-save", "-c"]).splitlines() if program else []
            except AgentError:
                if version == 4:
                    raise
                continue  # a kernel without IPv6
            table = ""
            for line in lines:
                table = line[1:] if line.startswith("*") else table
                yield program, table, line

    @staticmethod
    def _change(program: str, table: str, lines: list[str]) -> None:
        text = "\n".join([f"*{table}", *lines, "COMMIT", ""])
        run([f"{program}-restore", "-w", "5", "--noflush"], text)
