"""The hosts of the ssh driver: their connections, programs, supervisors and volumes.

Connections are opened on demand. The supervisor is sent over a connection, and runs for as long as that connection
lasts. sshd limits the sessions per connection (usually to ten), so further sessions open another connection. sshd does
not kill a program when its channel closes, so `SshProgram.end` asks the supervisor to do it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
import secrets
import shlex
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, ClassVar

from laila.errors import BadConfig, LabError
from laila.lab.drivers.clients import with_marks
from laila.lab.drivers.remote_program import remote_program
from laila.lab.drivers.ssh import connection
from laila.lab.drivers.supervised import SupervisorClient
from laila.lab.remote.program import ARCHIVE, FAULT_AGENT, OPTIONS, SUPERVISOR
from laila.lab.remote.supervisor import HELPER, LEASE, RUN, TOKEN
from laila.lab.topology import HostSpec, Topology, VolumeSpec
from laila.system import ssh
from laila.system.line_channel import STDERR, STDOUT, Program

OLDEST_PYTHON = (3, 11)
SHARED_VOLUME_TIMEOUT = 10.0
"""Seconds within which one host must see what another one has written on a shared volume."""
_HOME = re.compile(r"~[\w.-]*")
_MAX_PARALLEL = 16
_RETRY_AFTER = 3.0
"""Seconds for which an unreachable host is not tried again, because many callers may ask at once."""
_BOOT = (
    "import io,runpy,sys,tempfile;file=tempfile.TemporaryFile();"
    "file.write(io.BufferedReader(io.FileIO(0,closefd=False),1).read(int(sys.argv.pop(1))));file.flush();"
    "runpy.run_path('/dev/fd/%d'%file.fileno(),run_name='__main__')"
)
"""Runs the zip file that comes first on stdin. A larger buffer would swallow the requests that follow it."""
_BLOCK = 65536
_POLL_INTERVAL = 5.0
"""Seconds after which a reader checks whether it is still needed."""


class SshProgram(Program):
    """A program on a host. `raw` is paramiko's channel, and `end` kills the program with all its descendants."""

    write_timeout: ClassVar[float] = 30.0

    def __init__(self, raw: Any, where: str, end: Callable[[], None]) -> None:
        super().__init__(end)
        self.raw = raw
        self._where = where
        self.raw.settimeout(self.write_timeout)
        self._output_arrived = threading.Event()
        """Set when output arrives, and at the end."""
        for buffer in (raw.in_buffer, raw.in_stderr_buffer):
            buffer.set_event(SimpleNamespace(set=self._output_arrived.set, clear=lambda: None))

    @contextlib.contextmanager
    def _connected(self) -> Iterator[None]:
        """Turn the errors that paramiko raises for a lost connection into LabError."""
        try:
            yield
        except (EOFError, connection.library().SSHException) as error:
            raise self._lost() from error

    def _lost(self) -> LabError:
        return LabError(f"the connection to {self._where} was lost")

    def _call[T](self, method: Callable[..., T], *arguments: Any) -> T:
        """Call a method of the channel that may send a message. Reading does too: it adjusts the window."""
        with self._connected(), self.raw.get_transport().packetizer.while_open(self.raw):
            return method(*arguments)

    def send(self, data: bytes) -> None:
        while data:
            if not (sent := self._call(self.raw.send, data)):
                raise BrokenPipeError
            data = data[sent:]

    def end_input(self) -> bool:
        with contextlib.suppress(OSError, LabError):  # the reader reports a lost connection
            self._call(self.raw.shutdown_write)
        return True

    def receive(self) -> tuple[int, bytes]:
        while True:
            self._output_arrived.clear()
            finished = self.raw.eof_received or self.raw.closed  # first, so that the last output is read too
            if self.raw.recv_stderr_ready():
                return STDERR, self._call(self.raw.recv_stderr, _BLOCK)
            if self.raw.recv_ready():
                return STDOUT, self._call(self.raw.recv, _BLOCK)
            if finished:
                break
            self._output_arrived.wait(_POLL_INTERVAL)
        if self.raw.exit_status == -1 and not self.raw.get_transport().is_active():
            raise self._lost()
        return STDOUT, b""

    def wait(self, timeout: float) -> bool:
        return bool(self.raw.status_event.wait(timeout))

    def code(self) -> int:
        if self.raw.exit_status == -1:
            raise self._lost()
        return int(self.raw.exit_status)

    def unblock(self) -> None:
        with contextlib.suppress(OSError, LabError), self._connected():
            self.raw.close()


class SshHost:
    """One host of a run. Thread-safe."""

    def __init__(self, spec: HostSpec, run_id: str) -> None:
        self.spec = spec
        self.where = connection.where(spec)
        self.supervisor = SupervisorClient(self.where, self._start_supervisor, spec.python)
        self.request = self.supervisor.request
        self._run = run_id
        self._connector = connection.Connector(spec)
        self._transports: list[Any] = []
        self._last_failure: tuple[float, str] = (0.0, "")
        self._connect_lock = threading.RLock()
        self._privileges: dict[str, Any] | None = None

    def _start_supervisor(self) -> Program:
        archive = remote_program()
        marks = {RUN: self._run, HELPER: "1"}
        program = self.python(marks, "-c", _BOOT, str(len(archive)), SUPERVISOR, "serve", self.spec.home)
        with contextlib.suppress(OSError):  # it has already exited; its stderr says why
            program.send(archive)
        return program

    def hello(self) -> dict[str, Any]:
        """Return the supervisor's description of this host. Raises LabError if its Python is too old."""
        facts = self.supervisor.hello()
        if tuple(facts["version"]) < OLDEST_PYTHON:
            has, needed = (".".join(map(str, version)) for version in (facts["version"], OLDEST_PYTHON))
            raise LabError(f"{self.spec.python} on {self.where} is Python {has}; the lab needs {needed}")
        return facts

    @property
    def root(self) -> str:
        """This run's directory on the host."""
        return str(self.hello()["root"])

    def privileges(self) -> dict[str, Any]:
        """Return the privileges and features that fault agents have on this host. Cached."""
        if self._privileges is None:
            self._privileges = self.request("powers", timeout=90)
        return self._privileges

    def connections(self) -> list[str]:
        """Describe the controller's connections to this host for packet filters, each as `CLIENT,SERVER,PORT`.

        With NAT or a tunnel, the two ends see different addresses, and a filter in between sees some of each.
        """
        try:
            sock = self._transport(fresh=False).sock
            clients = {sock.getsockname()[0]}
            servers = {sock.getpeername()[:2]}
        except OSError as error:
            raise LabError(f"the connection to {self.where} was lost") from error
        if len(seen_there := self.hello()["connection"]) == 4:
            clients.add(seen_there[0])
            servers.add((seen_there[2], int(seen_there[3])))
        return sorted(
            f"{client.partition('%')[0]},{server.partition('%')[0]},{port}"
            for client in clients
            for server, port in servers
            if (":" in client) == (":" in server)
        )

    # -- other programs

    def agent(self, root: str, connections: Iterable[str], *, mounts: bool) -> Program:
        """Start a fault agent as root, with a lease of LEASE seconds.

        No fault affects the controller's connections to this host, or its `connections` to the others, which matter
        if it runs on this host. The agent records its faults for later cleanup.
        """
        privileges = self.privileges()
        marks = {RUN: self._run, HELPER: "agent", TOKEN: secrets.token_hex(8)}
        spare = [f"--spare={ends}" for ends in sorted({*connections, *self.connections()})]
        python = self.hello()["python"]  # sudo has another PATH and another home directory
        arguments = [python, OPTIONS, f"{root}/{ARCHIVE}", FAULT_AGENT, "--book", f"{root}/faults", *spare]
        # The agent enters the shell above it: that is in the host's namespaces, and lives as long as the agent.
        script = (
            f"{shlex.join([*arguments, '--lease', f'{LEASE:g}'])} {'--pid $$' if mounts else ''}; exit $?"
        )
        # sudo clears the environment, so `env` comes after it.
        sudo = ["sudo", "-n"] if privileges["sudo"] else []
        return self._start(shlex.join([*sudo, *with_marks(marks, ["/bin/sh", "-c", script])]), marks[TOKEN])

    def python(self, marks: Mapping[str, str], *arguments: str) -> Program:
        """Start Python under a shell, which turns a signal into the exit code 128+n."""
        command = [
            shlex.join(with_marks(marks, [])),
            _quoted_path(self.spec.python),
            OPTIONS,
            shlex.join(arguments),
        ]
        return self._start(f"{' '.join(command)}; exit $?", marks.get(TOKEN, ""))

    def _start(self, script: str, token: str) -> Program:
        """Run a script, discarding what the user's login files print. Raises LabError."""
        program = SshProgram(self._session(), self.where, lambda: self._end(token))
        try:
            try:
                program.raw.exec_command(ssh.remote_command(script))
            except Exception as error:  # errors of paramiko and of sockets
                raise LabError(f"{self.where} did not run a command: {_reason(error)}") from error
            ssh.skip_login_output(program, self.where)
        except BaseException:
            program.close()
            raise
        return program

    def _end(self, token: str) -> None:
        if token:
            self.request("end", token=token, sudo=bool(self._privileges and self._privileges.get("sudo")))

    # -- connections

    def _session(self) -> Any:
        """Open a session, on a new connection when that is needed. Raises LabError."""
        try:
            return self._transport(fresh=False).open_session(timeout=connection.CONNECT_TIMEOUT)
        except LabError:
            raise
        except Exception:  # errors of paramiko and of sockets
            transport = self._transport(fresh=True)
        try:
            return transport.open_session(timeout=connection.CONNECT_TIMEOUT)
        except Exception as error:  # as above
            raise LabError(f"{self.where} did not open a session: {_reason(error)}") from error

    def _transport(self, *, fresh: bool) -> Any:
        with self._connect_lock:
            for transport in [earlier for earlier in self._transports if not earlier.is_active()]:
                self._transports.remove(transport)
                transport.close()
            if fresh or not self._transports:
                at, why = self._last_failure
                if time.monotonic() - at < _RETRY_AFTER:
                    raise LabError(why)
                try:
                    self._transports.append(self._connector.connect())
                except LabError as error:
                    self._last_failure = (time.monotonic(), str(error))
                    raise
            return self._transports[-1]

    def close(self) -> None:
        """Close all connections. Programs that are still running lose their input, but nodes keep running."""
        self.supervisor.close()
        with self._connect_lock:
            for transport in self._transports:
                transport.close()
            self._transports.clear()


def _quoted_path(path: str) -> str:
    """Quote a path for the host's shell, leaving a leading `~` or `~USER` for it to expand."""
    home, slash, rest = path.partition("/")
    return home + slash + shlex.quote(rest) if slash and _HOME.fullmatch(home) else shlex.quote(path)


def _reason(error: Exception) -> str:
    return str(error) or "the connection was lost"  # paramiko's EOFError has no text


class SshHosts:
    """The hosts of a topology, each listed once even if it has several nodes.

    An extra node without its own host runs on the first node's host.
    """

    def __init__(self, topology: Topology, run_id: str) -> None:
        """Does not connect yet. Raises BadConfig when a node has no host."""
        named = {node.name: node.host for node in topology.all_nodes if node.host is not None}
        if missing := [name for name in topology.names if name not in named]:
            raise BadConfig(
                f"the ssh driver needs to know where {', '.join(missing)} can run: give each node a host, such as "
                'host = {address = "10.0.0.5", user = "root", key = "~/.ssh/id_ed25519"}'
            )
        self._topology = topology
        self._specs = {name: named.get(name, named[topology.names[0]]) for name in topology.all_names}
        self._hosts = {key: SshHost(key, run_id) for key in map(self._key, topology.all_names)}

    def __iter__(self) -> Iterator[SshHost]:
        return iter(self._hosts.values())

    def of(self, name: str) -> SshHost:
        """Return the host of a node. Raises BadConfig for an unknown node."""
        return self._hosts[self._key(name)]

    def spec(self, name: str) -> HostSpec:
        return self._specs[self._topology.node(name).name]

    def peer_host(self, name: str) -> str:
        """The address at which other nodes dial a node."""
        return self.spec(name).inner or self.spec(name).address

    def names(self, host: SshHost) -> list[str]:
        """The names of the nodes on a host, including extra nodes."""
        return [name for name in self._topology.all_names if self.of(name) is host]

    def try_each[T](
        self, request: Callable[[SshHost], T], hosts: Iterable[SshHost] | None = None
    ) -> dict[SshHost, T | LabError]:
        """Call `request` for several hosts in parallel, by default for all. Returns each host's result or error."""

        def one(host: SshHost) -> T | LabError:
            try:
                return request(host)
            except LabError as error:
                return error

        selected = list(self if hosts is None else hosts)
        with ThreadPoolExecutor(_MAX_PARALLEL) as pool:
            return dict(zip(selected, pool.map(one, selected), strict=True))

    def on_all[T](self, request: Callable[[SshHost], T]) -> dict[SshHost, T]:
        """Call `request` for all hosts in parallel. Raises LabError with the errors of all hosts that failed."""
        answers = self.try_each(request)
        if failed := [str(answer) for answer in answers.values() if isinstance(answer, LabError)]:
            raise LabError("; ".join(failed))
        return {host: answer for host, answer in answers.items() if not isinstance(answer, LabError)}

    def _key(self, name: str) -> HostSpec:
        """The description of a node's host; it is equal for two nodes on one host."""
        return dataclasses.replace(self.spec(name), inner="")


@dataclasses.dataclass(frozen=True, slots=True)
class SshVolumes:
    """The volumes of one run, as directories on file systems that the hosts have already mounted.

    Before the run, each host must see what the others write, which shows that they share the file system. A size limit
    cannot be applied, so such a volume is a plain directory on each host. A read-only volume needs root.
    """

    topology: Topology
    hosts: SshHosts
    run_id: str

    def path(self, volume: VolumeSpec, root: str) -> str:
        """The directory of a volume on a host. `root` is this run's own directory there."""
        if volume.ordinary:
            return f"{volume.at.rstrip('/')}/laila-lab-{self.run_id}"
        return f"{root}/volumes/{volume.name}"

    def to_create(self, host: SshHost) -> list[dict[str, Any]]:
        """Describe the volumes that the supervisor of a host must create."""
        originals_first = sorted(self.topology.volumes, key=lambda volume: bool(volume.read_only_of))
        return [
            self._describe(volume, host.root)
            for volume in originals_first
            if host in self._hosts_mounting(volume)
        ]

    def external_paths(self, host: SshHost) -> list[str]:
        """The directories of this run on a host that are outside its own directory."""
        volumes = [v for v in self.topology.volumes if v.ordinary and host in self._hosts_mounting(v)]
        return [self.path(volume, "") for volume in volumes]

    def verify_shared(self) -> None:
        """Check that all hosts that mount a volume share its file system. Raises LabError, naming those that do not."""
        for volume in self.topology.volumes:
            hosts = self._hosts_mounting(volume)
            if len(hosts) > 1 and volume.ordinary:
                self._verify(volume, hosts)

    def _verify(self, volume: VolumeSpec, hosts: list[SshHost]) -> None:
        path = self.path(volume, "")
        marks = {host: f".host-{number}" for number, host in enumerate(hosts)}
        for host, mark in marks.items():
            host.request("leave_mark", path=path, name=mark)
        deadline = time.monotonic() + SHARED_VOLUME_TIMEOUT
        for host in hosts:
            while missing := set(marks.values()) - set(host.request("marks", path=path)["names"]):
                if time.monotonic() > deadline:
                    writers = ", ".join(other.where for other, mark in marks.items() if mark in missing)
                    raise LabError(
                        f"the volume {volume.name!r} is not shared: in {volume.at} {host.where} does not see the "
                        f"files that {writers} wrote there; mount the same file system at {volume.at} on all of them"
                    )
                time.sleep(0.2)

    def _describe(self, volume: VolumeSpec, root: str) -> dict[str, Any]:
        known = {other.name: other for other in self.topology.volumes}
        original = self.path(known[volume.read_only_of], root) if volume.read_only_of else ""
        return {**dataclasses.asdict(volume), "path": self.path(volume, root), "original": original}

    def _hosts_mounting(self, volume: VolumeSpec) -> list[SshHost]:
        names = [name for name in self.topology.all_names if volume in self.topology.volumes_of(name)]
        return list(dict.fromkeys(self.hosts.of(name) for name in names))
