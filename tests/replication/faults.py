"""The faults of a simulation. Unless it is reckless, at most one disk is damaged and one clock is wrong at a time."""

from __future__ import annotations

import math
import shutil
from pathlib import Path

from laila.replication.protocol import ANY, HandOver, Reconfigure
from laila.replication.raft.messages import MemberInfo
from laila.system.files.format_file import REPLICA_FORMATS
from tests.replication.cluster import Cluster, Machine
from tests.replication.programs import Programs

WEIGHTS = {
    "heal": 4, "crash": 3, "power": 2, "blackout": 1, "outage": 2, "fsync": 3, "isolate": 3, "cut": 1, "pause": 1,
    "election": 3, "hand_over": 1, "snapshot": 3, "members": 3, "clock": 1, "full_disk": 1, "lost_data": 2,
    "flipped_bit": 2, "damaged_value": 2, "dead_client": 1, "hung_disk": 1,
}  # fmt: skip


class Faults:
    """Each fault is a method, which takes its victim.

    Attributes:
        damaged: The machine whose log, table or identity was damaged, and may not have noticed it yet.
    """

    def __init__(self, cluster: Cluster, programs: Programs, *, reckless: bool) -> None:
        self._cluster, self._programs, self._chance, self._reckless = (
            cluster,
            programs,
            cluster.chance,
            reckless,
        )
        self._machines = list(cluster.machines.values())
        self.damaged: Machine | None = None
        self.wrong_clock = self._chance.choice(self._machines)
        self._rotting = self._chance.choice(self._machines)
        self._down_until: dict[Machine, float] = {}
        self._latent = False
        # A run that lacks some kinds of fault reaches states that those would prevent (Groce and others, 2012).
        self._weights = {name: weight * self._chance.choice((0, 1, 1, 2)) for name, weight in WEIGHTS.items()}
        self._weights["heal"] = WEIGHTS["heal"]
        self.ended = False
        if self._chance.random() < 0.3:
            self._clock(self.wrong_clock)

    def inject(self) -> None:
        cluster, chance = self._cluster, self._chance
        if self.damaged is not None and not self._latent and cluster.is_whole():
            self.damaged = None
        victim = (chance.random() < 0.6 and cluster.leader()) or chance.choice(self._machines)
        (fault,) = chance.choices(list(self._weights), list(self._weights.values()))
        getattr(self, f"_{fault}")(victim)
        if fault in ("election", "isolate", "crash", "pause"):  # as when links end
            for machine in self._machines:
                if machine.member is not None and chance.random() < 0.8:
                    machine.run(machine.member.raft.leader_lost)

    def end(self, *, down: Machine | None = None) -> None:
        """Heal everything but damage and the wrong clock, and stop one machine."""
        self.ended = True
        self._cluster.loss = self._cluster.lateness = 0.0
        self._cluster.cut.clear()
        for machine in self._machines:
            machine.paused_until, machine.disk.failure, machine.disk.full = 0.0, None, ""
            machine.disk.hung_since = math.inf
            if (format_file := machine.disk.metadata / "format").exists():
                format_file.write_text(f"{REPLICA_FORMATS[0]}\n")  # an operator must rule out a newer one
            if machine is down:
                machine.crash(power=False)
            else:
                machine.start()

    def damage_values(self, count: int = 100) -> None:
        """Flip a bit in large values. That is allowed even while another member is down or being rebuilt."""
        directory = self._rotting.disk.metadata / "values"
        paths = [
            path for path in sorted(directory.glob("*")) if bytes.fromhex(path.name) in self._programs.digests
        ]
        for path in self._chance.sample(paths, min(count, len(paths))):
            self._flip(self._rotting, path)

    def is_down(self, machine: Machine) -> bool:
        return self._cluster.now < self._down_until.get(machine, 0.0)

    def _start(self, machine: Machine) -> None:
        if not self.ended and not self.is_down(machine):
            machine.start()

    def _stop(self, machine: Machine, *, power: bool) -> None:
        machine.crash(power=power)
        self._cluster.after(self._chance.choice((0.01, 0.3, 2.0)), lambda: self._start(machine))

    def _heal(self, victim: Machine) -> None:
        self._cluster.cut.clear()
        for machine in self._machines:
            machine.disk.full = ""
            machine.disk.hung_since = math.inf
            self._start(machine)

    def _crash(self, victim: Machine) -> None:
        self._stop(victim, power=False)

    def _power(self, victim: Machine) -> None:
        self._stop(victim, power=True)

    def _blackout(self, victim: Machine) -> None:
        for machine in self._machines:
            self._stop(machine, power=True)

    def _outage(self, victim: Machine) -> None:
        """Keep one machine down for long enough to miss much."""
        if not any(map(self.is_down, self._machines)):
            victim.crash(power=False)
            self._down_until[victim] = self._cluster.now + (seconds := self._chance.uniform(1, 6))
            self._cluster.after(seconds, lambda: self._start(victim))

    def _fsync(self, victim: Machine) -> None:
        victim.disk.fail_soon(power=self._chance.random() < 0.8)
        self._cluster.after(1.0, lambda: self._start(victim))

    def _isolate(self, victim: Machine) -> None:
        self._cluster.cut = set(self._links_of(victim))

    def _cut(self, victim: Machine) -> None:
        self._cluster.cut = set(self._chance.sample(self._links_of(victim), len(self._machines)))

    def _links_of(self, victim: Machine) -> list[tuple[str, str]]:
        return [pair for one in self._machines for pair in ((victim.node, one.node), (one.node, victim.node))]

    def _pause(self, victim: Machine) -> None:
        victim.paused_until = self._cluster.now + self._chance.uniform(0.2, 3.0)

    def _election(self, victim: Machine) -> None:
        """`inject` ends the links to the leader."""

    def _hand_over(self, victim: Machine) -> None:
        victim.handle(HandOver(ANY), lambda _: None)

    def _snapshot(self, victim: Machine) -> None:
        """As when a request for one arrives late."""
        for machine in self._machines:
            if machine.member is not None and machine.member.raft.leader is None:
                machine.member.raft.needs_snapshot = True

    def _clock(self, victim: Machine) -> None:
        self.wrong_clock.clock_offset = self._chance.uniform(-3600, 3600)

    def _full_disk(self, victim: Machine) -> None:
        victim.disk.full = self._chance.choice(("new files", "all"))
        self._cluster.counts["full disk"] += 1

    def _hung_disk(self, victim: Machine) -> None:
        victim.disk.hung_since = min(victim.disk.hung_since, self._cluster.now)
        self._cluster.counts["hung disk"] += 1

    def _dead_client(self, victim: Machine) -> None:
        thread = self._chance.choice([one for one in self._cluster.threads if not one.killed])
        if thread and hasattr(thread, "restart"):
            thread.kill()
            thread.restart()
            self._cluster.counts["dead client"] += 1

    def _members(self, victim: Machine) -> None:
        cluster = self._cluster
        machine = cluster.leader()
        if machine is None or machine.member is None:
            return
        log = machine.member.raft.log
        members, addresses = list(log.membership), {one.address for one in log.membership}
        outside = [one for one in self._machines if one.member and one.advertised not in addresses]
        if outside and self._chance.random() < 0.6:
            members.append(MemberInfo(outside[0].member.raft.id, outside[0].advertised, voter=False))
        elif (self._reckless and sum(one.voter for one in members) > 1) or (
            cluster.is_whole() and len(members) > 3
        ):
            members.remove(self._chance.choice(members))
        else:
            return
        machine.handle(Reconfigure(ANY, log.membership_index, tuple(members)), lambda _: None)

    # -- damage --

    def _may_damage(self, victim: Machine) -> bool:
        """Whether the store can do without this machine's data. If so, it is taken for damaged from now on."""
        cluster = self._cluster
        spare = self.damaged in (None, victim) and cluster.is_whole() and len(cluster.members()) >= 3
        if allowed := victim.member is not None and (self._reckless or spare):
            self.damaged = victim
        return allowed

    def _lost_data(self, victim: Machine) -> None:
        if not self._may_damage(victim):
            return
        victim.crash(power=False)
        kind = self._chance.choice(("lost disk", "lost disk", "truncated log", "lost table"))
        if kind == "lost disk":
            was_member = victim.advertised in self._cluster.invariants.addresses
            shutil.rmtree(victim.disk.root)
            victim.disk.root.mkdir()
            if was_member and not self._reckless and self._chance.random() < 0.3:
                self._programs.open_alone(victim)
        elif kind == "lost table":
            (victim.disk.metadata / "table").unlink(missing_ok=True)
        elif data := (
            segment := self._chance.choice(sorted(victim.disk.metadata.glob("log/0*"))[-2:])
        ).read_bytes():
            segment.write_bytes(data[: self._chance.randrange(len(data))])
        self._cluster.counts[kind] += 1
        victim.start()

    def _flipped_bit(self, victim: Machine) -> None:
        """In any file, while the member runs or while it is down."""
        if not self._may_damage(victim):
            return
        self._latent, disk = True, victim.disk
        if self._chance.random() < 0.7:
            self._stop(victim, power=False)
        files = [
            path for path in sorted(disk.root.rglob("*")) if path.is_file() and "quarantine" not in path.parts
        ]
        self._flip(
            victim, self._chance.choice([*files, *(path for path in files * 5 if "table" in path.name)])
        )

    def _damaged_value(self, victim: Machine) -> None:
        self.damage_values(2)

    def _flip(self, machine: Machine, path: Path) -> None:
        if path.parent.name in ("values", "incoming") or path.suffix == ".maif":
            same = (one for one in (machine.disk.metadata / "values").glob("*") if one.samefile(path))
            self._cluster.invariants.damaged_values.update(bytes.fromhex(one.name) for one in same)
        elif path.name == "table-wal":
            self._cluster.invariants.damaged_tables.add(machine.disk.root)
        machine.disk.flip(path)
        self._cluster.counts["flipped bit"] += 1
