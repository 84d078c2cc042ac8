"""The web program of docs/use/recipes.md counts every visit under real servers, across a restart of the nodes."""

import os
import re
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.node.replicated_nodes import address_of, configure, start
from tests.support import pages
from tests.support.running_nodes import Nodes
from tests.support.scheduling import DATA_PACKAGES

pytestmark = [pytest.mark.real, DATA_PACKAGES]
PROGRAMS = {
    "uvicorn": next(
        one.text for one in pages.blocks("docs/use/recipes.md") if one.section == "An async web service"
    ),
    "gunicorn": pages.read("docs/examples/workers/web.py"),
}
USED_BEFORE_THE_FORK = "\ncluster.exists('settings').wait()\n"
GUNICORN = f"{sys.executable} -m gunicorn --workers=2 --timeout=120 --preload --bind=fd://{{}}"
UWSGI = (
    f"{Path(sys.executable).with_name('uwsgi')} --http-socket fd://{{}} --master --processes 2 --threads 2 "
    "--die-on-term --module web:app"
)
SERVERS = {
    "gunicorn-threads": (f"{GUNICORN} --threads=4 web:app", "gunicorn", USED_BEFORE_THE_FORK),
    "gunicorn-gevent": (f"{GUNICORN} -k gevent web:app", "gunicorn", ""),
    "gunicorn-gevent-used": (f"{GUNICORN} -k gevent web:app", "gunicorn", USED_BEFORE_THE_FORK),
    "uvicorn": (f"{sys.executable} -m uvicorn --fd={{}} --lifespan=off web:app", "uvicorn", ""),
    "uwsgi": (UWSGI, "gunicorn", ""),
    "uwsgi-used": (UWSGI, "gunicorn", USED_BEFORE_THE_FORK),
}


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("nodes"))) as nodes:
        yield nodes, start(configure(nodes))


def environment(group, application):
    nodes, cluster = group
    address = address_of(cluster, f"alpha/{application}")
    return os.environ | {"LAILA_STORE": address, "LAILA_SECRET_FILE": str(nodes.secret_file)}


@pytest.mark.parametrize("server", SERVERS)
def test_every_visit_is_counted_once(group, server, tmp_path):
    command, section, addition = SERVERS[server]
    _, cluster = group
    (tmp_path / "web.py").write_text(PROGRAMS[section] + addition)

    def visit(_):
        with closing(HTTPConnection(*address, timeout=120)) as connection:
            connection.request("GET", "/")
            words = connection.getresponse().read().decode().replace(",", "").split()
        assert words[:1] == ["visit"], (tmp_path / "log").read_text()
        return int(words[1])

    with socket.create_server(("127.0.0.1", 0)) as listener, (tmp_path / "log").open("w") as log:
        address = listener.getsockname()
        process = subprocess.Popen(
            command.format(listener.fileno()).split(),
            cwd=tmp_path,
            env=environment(group, server) | {"HOME": str(tmp_path)},
            pass_fds=[listener.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    with process, ThreadPoolExecutor(6) as browsers:
        try:
            counts = list(browsers.map(visit, range(18)))
            for node in cluster:
                assert node.stop() == 0
            during_the_outage = browsers.map(visit, range(18))
            start(cluster)
            counts += during_the_outage
            process.terminate()
            process.wait(50)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert sorted(counts) == list(range(1, 37))
    assert "laila" not in (tmp_path / "log").read_text().replace(str(tmp_path), "").replace(sys.prefix, "")


def test_no_thread_of_a_connection_is_at_work_when_uwsgi_forks(group, tmp_path):
    """uWSGI forks without holding the GIL, so a worker hangs if a thread of the master holds it at that moment."""
    (tmp_path / "web.py").write_text("""
import sys, threading, uwsgi, laila
cluster = laila.connect()
with cluster.lock("migration"):
    cluster.update("starts", lambda count: count + 1, default=0)
cluster.artifacts.create("plan", "first")
def after_fork():  # Python has not noticed the fork, so it lists the threads of the master
    threads = [thread.name for thread in threading.enumerate()]
    with cluster.lock("migration"), cluster.agent().start_heartbeat():
        print("REPORT", threads, cluster.remember("starts").data, file=sys.stderr, flush=True)
uwsgi.post_fork_hook = after_fork
app = print
""")
    with subprocess.Popen(
        UWSGI.replace("fd://{}", "127.0.0.1:0").split(),
        cwd=tmp_path,
        env=environment(group, "fork"),
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            report = next(line for line in process.stderr if re.search("REPORT|Traceback|keeper", line))
        finally:
            os.killpg(process.pid, signal.SIGKILL)
    assert "REPORT ['MainThread'] 1" in report
