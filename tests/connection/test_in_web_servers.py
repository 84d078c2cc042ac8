"""The web program of docs/library/workers.md counts every visit under real servers, across a restart of the nodes."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from tests.node.replicated_nodes import address_of, configure, start
from tests.support import pages
from tests.support.running_nodes import Nodes
from tests.support.scheduling import DATA_PACKAGES

pytestmark = [pytest.mark.real, DATA_PACKAGES]
PROGRAMS = {block.section: block.text for block in pages.blocks("docs/library/workers.md")}
USED_BEFORE_THE_FORK = "\ncluster.exists('settings').wait()\n"
GUNICORN = f"{sys.executable} -m gunicorn --workers=2 --timeout=120 --preload --bind=fd://{{}}"
UWSGI = (
    "uwsgi --plugin python3 --http-socket fd://{} --master --processes 2 --threads 2 --die-on-term "
    f"--module web:app --virtualenv {sys.prefix}"
)
SERVERS = {
    "gunicorn-threads": (f"{GUNICORN} --threads=4 web:app", "gunicorn", USED_BEFORE_THE_FORK),
    "gunicorn-gevent": (f"{GUNICORN} -k gevent web:app", "gunicorn", ""),
    "gunicorn-gevent-used": (f"{GUNICORN} -k gevent web:app", "gunicorn", USED_BEFORE_THE_FORK),
    "uvicorn": (f"{sys.executable} -m uvicorn --fd={{}} --lifespan=off web:app", "uvicorn", ""),
    "uwsgi": (UWSGI, "gunicorn", ""),
    # uWSGI forks without holding the GIL, so a worker hangs if a thread of the master holds it at that moment.
    "uwsgi-used": (f"{UWSGI} --lazy-apps", "gunicorn", USED_BEFORE_THE_FORK),
}


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("nodes"))) as nodes:
        yield nodes, start(configure(nodes))


@pytest.mark.parametrize("server", SERVERS)
def test_every_visit_is_counted_once(group, server, tmp_path):
    command, section, addition = SERVERS[server]
    if server.startswith("uwsgi") and not (shutil.which("uwsgi") and sys.base_prefix == "/usr"):
        pytest.skip("Debian's uWSGI needs Debian's Python")
    nodes, cluster = group
    (tmp_path / "web.py").write_text(PROGRAMS[section] + addition)
    variables = {
        "LAILA_STORE": address_of(cluster, f"alpha/{server}"),
        "LAILA_SECRET_FILE": str(nodes.secret_file),
    }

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
            env=os.environ | variables | {"HOME": str(tmp_path)},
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
