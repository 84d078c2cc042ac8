"""`laila lock`: whatever happens to it, a command and its children have ended before the next copy starts."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from redis import Redis

from laila import new_secret
from laila.cli.main import main
from laila.locks import connect
from tests.locks.lock_conformance import SOON
from tests.locks.servers import PASSWORD, PostgresServer, RedisServer, running
from tests.support import forked
from tests.support.lossy_proxy import LossyProxy
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

LAILA_LOCK = [sys.executable, "-m", "laila.cli.main", "lock", "job"]
PAUSE_MS = 4000
"""A guard has the last second of a lease to kill the command, and cannot if the machine pauses it just then."""
STUBBORN = """
(setsid sh -c 'trap "" TERM; echo $$ >> pids; exec sleep 600' &)
(trap "" TERM; exec sleep 600) &
echo $! >> pids
echo $$ >> pids
until [ $(wc -l < pids) = 3 ]; do sleep 0.01; done
echo $PPID > guard
read line
"""
"""A command with a child and a daemon, which both ignore SIGTERM. It exits when it gets a line of input."""
SURVIVORS = 'for pid in $(cat pids); do grep -s "^State:.[RSDT]" /proc/$pid/status; done; echo started'
"""A successor, which prints a line for each process of STUBBORN that has not ended."""


class Copy:
    """One `laila lock job -- sh -c SCRIPT`, in a session of its own."""

    def __init__(self, folder: Path, address: str, script: str, *options: str) -> None:
        self._log = folder / f"stderr-{id(self)}"
        with self._log.open("w") as log:
            self.process = forked.Forked(
                [*LAILA_LOCK, *options, "--", "sh", "-c", script],
                cwd=folder,
                env={**os.environ, "LAILA_LOCKS": address},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
                imports=["laila.cli.lock", "redis"],
            )

    def wait_until_it_says(self, text: str) -> None:
        wait_until(lambda: text in self._log.read_text(), text)

    def result(self, line: str = "") -> tuple[int, str]:
        """Send a line, and return the exit code and the output."""
        output, _ = self.process.communicate(line, SOON)
        return self.process.returncode, output


class Copies:
    """Starts the copies of one test, and ends what is left of them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._stack = contextlib.ExitStack()

    def start(self, address: str, script: str, *options: str) -> Copy:
        copy = Copy(self.folder, address, script, *options)
        self._stack.enter_context(copy.process)
        self._stack.callback(copy.process.kill)
        return copy

    def active(self, address: str) -> Copy:
        active = self.start(address, STUBBORN, "--grace", "0.5")
        wait_until(lambda: self.guard)
        return active

    def active_and_standby(self, address: str) -> tuple[Copy, Copy]:
        active = self.active(address)
        standby = self.start(address, SURVIVORS)
        standby.wait_until_it_says(f"held by pid {active.process.pid}")
        return active, standby

    def assert_stopped_within_lease(self, server: RedisServer) -> None:
        """Wait for the end of the active copy's command, whose lease is no longer renewed."""
        key = "laila/locks/{job}:x"
        with contextlib.closing(Redis.from_url(server.url)) as client:
            client.pexpire(key, client.pttl(key) + PAUSE_MS)
            for pid in (self.folder / "pids").read_text().split():
                wait_until(lambda pid=pid: not Path("/proc", pid).exists())
            assert client.exists(key)

    @property
    def guard(self) -> int:
        """The process id of the active copy's guard, or 0 until its command is ready."""
        path = self.folder / "guard"
        return int(path.read_text() or 0) if path.exists() else 0

    def close(self) -> None:
        self._stack.close()


@pytest.fixture
def copies(tmp_path: Path) -> Iterator[Copies]:
    with contextlib.closing(Copies(tmp_path)) as started:
        yield started


@pytest.fixture
def directory(tmp_path: Path) -> str:
    return str(tmp_path / "locks")


@pytest.fixture
def redis() -> Iterator[Any]:
    yield from running(RedisServer, PASSWORD)


class TestOneCopyAtATime:
    def test_children_that_the_command_leaves_behind_are_stopped(self, copies, directory):
        active, standby = copies.active_and_standby(directory)
        assert active.result("end\n") == (0, "")
        active.wait_until_it_says("the processes that it left running were stopped")
        assert standby.result() == (0, "started\n")

    @pytest.mark.parametrize("victim", ["wrapper", "group", "guard"])
    def test_a_lock_file_outlasts_the_command_after_kill_9(self, copies, directory, victim):
        active, standby = copies.active_and_standby(directory)
        pids = {"wrapper": active.process.pid, "group": -active.process.pid, "guard": copies.guard}
        os.kill(pids[victim], signal.SIGKILL)
        assert standby.result() == (0, "started\n")
        assert active.process.wait(SOON) != 0

    def test_killing_both_processes_kills_the_group_and_a_daemon_keeps_the_lock_file(self, copies, directory):
        active, standby = copies.active_and_standby(directory)
        pids = [int(pid) for pid in (copies.folder / "pids").read_text().split()]
        [daemon] = [pid for pid in pids if os.getsid(pid) == pid]
        try:
            os.kill(active.process.pid, signal.SIGSTOP)
            os.kill(copies.guard, signal.SIGKILL)
            active.process.kill()
            active.process.wait(SOON)
            with connect(directory) as service:
                assert service.lock("job").try_acquire() is None
        finally:
            os.kill(daemon, signal.SIGKILL)
        assert standby.result() == (0, "started\n")

    @pytest.mark.xdist_group("postgres")
    def test_a_connection_to_postgres_outlasts_the_command_after_kill_9(self, copies):
        for server in running(PostgresServer):
            active, standby = copies.active_and_standby(server.lock_url)
            active.process.kill()
            assert standby.result() == (0, "started\n")

    def test_the_command_of_a_paused_wrapper_is_stopped_before_its_lease_ends(self, copies, redis):
        active = copies.active(redis.url)
        active.process.send_signal(signal.SIGSTOP)
        copies.assert_stopped_within_lease(redis)
        active.process.send_signal(signal.SIGCONT)
        assert active.process.wait(SOON) == 76

    def test_a_command_that_is_cut_off_is_stopped_even_if_its_guard_was_paused(self, copies, redis):
        with LossyProxy(redis.port) as proxy:
            active = copies.active(redis.url.replace(f":{redis.port}", f":{proxy.port}"))
            os.kill(copies.guard, signal.SIGSTOP)
            proxy.cut()
            copies.assert_stopped_within_lease(redis)
            active.wait_until_it_says("could not be renewed in time")
        assert active.process.wait(SOON) == 76


class TestWaiting:
    def test_a_standby_outlasts_an_outage_but_not_a_wrong_password(self, copies, redis):
        assert copies.start(redis.url.replace(PASSWORD, "wrong"), "echo started").result() == (1, "")
        redis.stop()
        standby = copies.start(redis.url, "echo started")
        standby.wait_until_it_says("waiting for the lock service")
        redis.start()
        assert standby.result() == (0, "started\n")

    def test_a_timeout_and_a_signal_end_the_wait(self, copies, directory):
        with connect(directory) as service, service.lock("job"):
            skipped = copies.start(directory, "echo started", "--timeout", "0")
            standby = copies.start(directory, "echo started")
            standby.wait_until_it_says("waiting for lock 'job'")
            standby.process.terminate()
            assert skipped.result() == (75, "")
            assert standby.result() == (-signal.SIGTERM, "")


class TestPassingThrough:
    def test_the_token_signals_and_the_exit_code(self, copies, directory, capsys):
        script = (
            'trap "echo hup" HUP; trap "exit 7" TERM; echo $LAILA_LOCK_TOKEN; while :; do sleep 0.01; done'
        )
        process = copies.start(directory, script).process
        token = int(process.stdout.readline())
        assert main(["lock", "job", "--locks", directory, "--show", "--json"]) == 0
        holder = json.loads(capsys.readouterr().out)["holder"]
        assert (holder["pid"], holder["token"], holder["purpose"]) == (process.pid, token, "sh")
        process.send_signal(signal.SIGHUP)
        assert process.stdout.readline() == "hup\n"
        process.terminate()
        assert process.wait(SOON) == 7
        assert main(["lock", "job", "--locks", directory, "--show"]) == 0
        assert capsys.readouterr().out == "job has no exclusive holder\n"

    def test_every_signal_reaches_the_command_and_its_death_is_repeated(self, copies, directory):
        numbers = (signal.SIGTTIN, signal.SIGTTOU, signal.SIGTSTP, signal.SIGPWR, signal.SIGRTMIN + 3)
        program = (
            f"import signal as s; numbers = {list(map(int, numbers))}; s.pthread_sigmask(s.SIG_BLOCK, numbers)\n"
            "s.signal(s.SIGINT, s.SIG_DFL); print(flush=True)\n"
            "while True: print(int(s.sigwait(numbers)), flush=True)"
        )
        process = copies.start(directory, f"exec {sys.executable} -c '{program}'").process
        process.stdout.readline()
        for number in numbers:
            process.send_signal(number)
            assert int(process.stdout.readline()) == number
        process.send_signal(signal.SIGINT)
        assert process.wait(SOON) == -signal.SIGINT

    def test_on_a_terminal_the_command_reads_and_gets_ctrl_c_once(self, directory):
        """SIGUSR1 takes the way of a forwarded SIGINT, so that would have arrived before it."""
        program = (
            "import signal as s; numbers = {s.SIGINT, s.SIGUSR1}; s.pthread_sigmask(s.SIG_BLOCK, numbers)\n"
            "print('read', input(), flush=True)\n"
            "while True: print(s.sigwait(numbers).name, flush=True)"
        )
        terminal, device = pty.openpty()
        with (
            subprocess.Popen(
                ["setsid", "--ctty", *LAILA_LOCK, "--locks", directory, "--", sys.executable, "-c", program],
                stdin=device,
                stdout=subprocess.PIPE,
                text=True,
            ) as process,
            contextlib.ExitStack() as stack,
        ):
            stack.callback(os.close, terminal)
            stack.callback(os.close, device)
            stack.callback(process.kill)
            os.write(terminal, b"this\n")
            assert process.stdout.readline() == "read this\n"
            process.send_signal(signal.SIGSTOP)  # or the kernel could merge a second SIGINT with the first
            os.write(terminal, b"\x03")
            assert process.stdout.readline() == "SIGINT\n"
            process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGUSR1)
            assert process.stdout.readline() == "SIGUSR1\n"
            process.terminate()
            assert process.wait(SOON) == -signal.SIGTERM

    def test_it_stops_when_an_editor_stops_its_group(self, directory):
        """Otherwise the shell gives no prompt. With job control, its `$?` tells that a job has stopped."""
        terminal, device = pty.openpty()
        job = [*LAILA_LOCK, "--locks", directory, "--", "sh", "-c", "kill -TSTP 0"]
        shell = ["setsid", "--ctty", "bash", "-mc", '"$@"; echo "status $?"; fg', "bash", *job]
        with os.fdopen(terminal, "rb"), os.fdopen(device, "rb"):
            done = subprocess.run(
                shell, stdin=device, stdout=subprocess.PIPE, stderr=device, timeout=SOON, check=True
            )
        assert f"status {128 + signal.SIGTSTP}" in done.stdout.decode()

    def test_a_script_without_an_interpreter_a_closed_output_and_a_full_log(self, directory, tmp_path):
        script = tmp_path / "job"
        script.write_text("sleep 600 & exit 7\n")  # the notice about its child cannot be written
        script.chmod(0o755)
        command = ["sh", "-c", '"$@" >&- 2>/dev/full', "sh", *LAILA_LOCK, "--locks", directory, "--", script]
        assert subprocess.run(command, timeout=SOON, check=False).returncode == 7


@pytest.mark.skipif(os.geteuid() != 0, reason="a PID namespace needs root")
@pytest.mark.disk  # as a first process, laila lock refuses /dev/shm
class TestAsFirstProcess:
    """The first process of a PID namespace adopts orphans, and gets only the signals that it asks for."""

    @contextlib.contextmanager
    def first_process(
        self, directory: str, script: str
    ) -> Iterator[tuple[subprocess.Popen[str], psutil.Process]]:
        namespace = ["unshare", "--pid", "--kill-child", "--mount-proc"]
        command = [*namespace, *LAILA_LOCK, "--locks", directory, "--", "sh", "-c", script]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            try:
                process.stdout.readline()
                [wrapper] = psutil.Process(process.pid).children()
                yield process, wrapper
            finally:
                process.kill()

    def assert_orphan_is_reaped(self, wrapper: psutil.Process) -> None:
        before = wrapper.children()
        # As with `docker exec`, the process comes from outside, so its orphan goes to the first process.
        enter = ["nsenter", "--pid", "--target", str(wrapper.pid)]
        subprocess.run(
            [*enter, "sh", "-c", "sleep 600 &"], stdout=subprocess.DEVNULL, timeout=SOON, check=True
        )
        [orphan] = set(wrapper.children()) - set(before)
        orphan.kill()
        wait_until(lambda: not orphan.is_running(), "the orphan to be reaped")

    def test_a_standby_reaps_orphans_and_ends_on_sigterm(self, directory):
        with (
            connect(directory) as service,
            service.lock("job"),
            self.first_process(directory, "echo started") as (process, wrapper),
        ):
            self.assert_orphan_is_reaped(wrapper)
            wrapper.terminate()
            assert (process.communicate(timeout=SOON)[0], process.returncode) == ("", 128 + signal.SIGTERM)

    def test_the_active_copy_reaps_orphans_and_forwards_sigterm(self, directory):
        with self.first_process(directory, "echo started; exec sleep 600") as (process, wrapper):
            self.assert_orphan_is_reaped(wrapper)
            wrapper.terminate()
            assert process.wait(SOON) == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("job -- true", 2, "LAILA_LOCKS"),
        ("job --locks nowhere://x -- true", 2, "no lock service for the scheme"),
        ("job --locks redis://localhost --grace 6 -- true", 2, "a ttl of 30 s"),
        ("job --locks laila://localhost:7400/cluster --grace 5 -- true", 2, "--ttl 15"),
        ("job --timeout -1 -- true", 2, "out of range"),
        ("job true", 2, "laila lock job -- true"),
        ("job --show -- true", 2, "takes no command"),
        ("job -- no-such-program", 127, "not found"),
    ],
)
def test_a_mistake_fails_at_once(arguments: str, code: int, message: str, tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "LAILA_LOCKS"}
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(new_secret())
    environment["LAILA_SECRET_FILE"] = str(tmp_path / "secret")
    done = forked.run([*LAILA_LOCK[:-1], *arguments.split()], env=environment, text=True, timeout=SOON)
    assert done.returncode == code
    assert message in done.stderr
