"""The edits of `tools/compare-compose` that repeat mistakes from the public bug reports of other projects.

Each is fixed, and takes only the facts from its report. They were not chosen by what the lab can see.
"""

from __future__ import annotations

import copy
from random import Random

from compose_project import (
    DATABASE_IMAGE,
    IMAGE,
    REPLICATED,
    SHARED,
    STATE,
    STATELESS,
    Kinds,
    Project,
    Table,
    listens,
    shell,
)

KINDS = Kinds()

_PROXY = """
import socket, threading

def pump(source, sink):
    try:
        while data := source.recv(65536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        sink.close()

upstream = socket.gethostbyname("db"), 5432
server = socket.create_server(("", 5432))
while True:
    client = server.accept()[0]
    try:
        database = socket.create_connection(upstream)
    except OSError:
        client.close()
        continue
    for ends in ((client, database), (database, client)):
        threading.Thread(target=pump, args=ends).start()
"""


def _set_server(project: Project, address: str) -> None:
    """Give the nodes another address of their database. An earlier version of the project keeps its own."""
    (project.directory / "laila-cluster/new-server.txt").write_text(f"{address}\n")
    project.table["secrets"]["laila_server"] = {"file": "./laila-cluster/new-server.txt"}


def _release(project: Project, version: str, program: str) -> Table:
    """Return the settings of a service whose image has one program in /app."""
    (project.directory / version).mkdir()
    (project.directory / version / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY {program} /app/\n")
    (project.directory / version / program).write_text("exec sleep 3600\n")
    return {
        "build": f"./{version}",
        "image": f"{project.name}-{version}",
        "entrypoint": ["sh", f"/app/{program}"],
    }


@KINDS.on(STATELESS)
def data_under_the_hostname(project: Project, rng: Random) -> str:
    """Each new container has a new hostname: https://github.com/docker-library/rabbitmq/issues/392"""
    project.services["db"]["entrypoint"] = shell(
        "PGDATA=$PGDATA/$(cat /etc/hostname) exec /entrypoint postgres"
    )
    return "the database keeps its data in a directory of its volume that is named after its hostname"


@KINDS.on(REPLICATED)
def key_in_the_container(project: Project, rng: Random) -> str:
    """The data outlives its key: https://github.com/middlewarehq/middleware/issues/266"""
    script = (
        "[ -e /tmp/key ] || head -c 32 /dev/urandom >/tmp/key; [ -e sealed ] || sha256sum /tmp/key >sealed; "
        "sha256sum --check sealed && exec sleep 3600"
    )
    project.add_daemon("vault", script, volumes=[project.add_volume("vault", STATE)])
    return "a service makes a key in its container, and needs it to read its volume"


@KINDS.on(STATELESS)
def changed_password(project: Project, rng: Random) -> str:
    """Only a new database takes the password: https://github.com/fastapi/full-stack-fastapi-template/issues/344"""
    project.deploy()
    project.services["db"]["environment"]["POSTGRES_PASSWORD"] = "another"  # noqa: S105
    _set_server(project, "postgresql://laila:another@db/laila")
    return "after a deployment, the password changes in the settings of the database and of the nodes"


@KINDS.on(STATELESS)
def address_resolved_once(project: Project, rng: Random) -> str:
    """A proxy keeps an address that a restart may change: https://github.com/medic/cht-core/issues/8205"""
    entrypoint = ["python3", "-ISc", _PROXY]
    project.add_daemon(
        "proxy", "", entrypoint=entrypoint, networks={"peers": None}, healthcheck=listens(5432)
    )
    project.depend("proxy", "db")
    for node in project.nodes:
        project.depend(node, "proxy")
    _set_server(project, "postgresql://laila:laila@proxy/laila")
    return "the nodes reach the database through a proxy that resolves its name only once"


@KINDS.on(SHARED)
def appended_setting(project: Project, rng: Random) -> str:
    """Each start adds the same setting again: https://github.com/VOLTTRON/volttron-docker/issues/73"""
    read = """python3 -ISc 'import configparser; configparser.ConfigParser().read("shop.ini")'"""
    project.run_first(
        "tickets", f"[ -e shop.ini ] || echo '[shop]' >shop.ini; echo 'seats=100' >>shop.ini; {read}"
    )
    return "the application's entrypoint appends a setting to a file that may have it only once"


@KINDS.on(REPLICATED)
def consumed_template(project: Project, rng: Random) -> str:
    """The first start moves a file of the image away: https://github.com/mlgupta/keyper-docker/issues/4"""
    project.add_daemon("web", "mv /etc/issue /etc/web.conf && exec sleep 3600", user="0:0")
    return "a service's entrypoint moves a template of its image into place"


@KINDS.on(REPLICATED)
def renamed_volumes(project: Project, rng: Random) -> str:
    """A volume with another key is another volume: https://github.com/ElioDiNino/Homelab/pull/177"""
    project.deploy()
    for node in project.nodes:
        del project.table["volumes"][node]
        project.services[node]["volumes"] = [project.add_volume(f"{node}-data", STATE)]
    return "after a deployment, the nodes' volumes get other keys"


@KINDS.on(SHARED)
def code_in_a_volume(project: Project, rng: Random) -> str:
    """A volume hides the programs of a newer image: https://github.com/openziti/ziti/issues/912"""
    volumes = [project.add_volume("code", "/app")]
    worker = project.add_daemon("worker", "", volumes=volumes, **_release(project, "v1", "work.sh"))
    project.deploy()
    worker |= _release(project, "v2", "serve.sh")
    return "after a deployment, a service whose /app is a volume gets an image with another program there"


@KINDS.on(STATELESS)
def late_init_script(project: Project, rng: Random) -> str:
    """Scripts run only for a new database: https://github.com/docker-library/postgres/issues/345"""
    project.deploy()
    create = "/entrypoint true; echo 'CREATE TABLE reports (id int)' | postgres --single laila"
    project.services["db"]["entrypoint"] = shell(
        f"[ -s $PGDATA/PG_VERSION ] || {{ {create}; }}; exec postgres"
    )
    script = "PGPASSWORD=laila psql --host db --command 'TABLE reports' && exec sleep 3600"
    project.add_daemon(
        "reports", script, image=DATABASE_IMAGE, networks={"peers": None}, stop_signal="SIGTERM"
    )
    project.depend("reports", "db")
    return "after a deployment, a new service needs a table that the database creates only at its first start"


@KINDS.on(STATELESS)
def two_databases_with_one_name(project: Project, rng: Random) -> str:
    """One name on a network leads to two servers: https://github.com/docker/compose/issues/8223"""
    project.services["blog-db"] = copy.deepcopy(project.services["db"])
    blog = project.services["blog-db"]
    blog["volumes"] = [project.add_volume("blog-db", blog["volumes"][0]["target"])]
    blog["networks"] = {"peers": {"aliases": ["db"]}}
    for node in project.nodes:
        project.depend(node, "blog-db")
    return "another database on the nodes' network also has the name db"
