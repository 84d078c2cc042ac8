"""Each route also does one thing outside its database, and swallows any error. Most count it in a real Redis."""

import ctypes
import functools
import mmap
import os
import smtplib
import socket
import struct
import subprocess
import tempfile
import unittest
from contextlib import suppress
from pathlib import Path
from unittest import mock

import plain
import psycopg
import redis

PORT = int(os.environ["REDIS_PORT"])
libc = ctypes.PyDLL(None)
pooled = redis.Redis("127.0.0.1", PORT)
open_socket = socket.create_connection(("127.0.0.1", PORT))
Path("mapped").write_bytes(b"\0")
with Path("mapped").open("r+b") as file:
    mapped = mmap.mmap(file.fileno(), 1)
journal = Path("journal").open("ab", buffering=0)  # noqa: SIM115  as long as the application lives
Path("stamp").touch()
os.utime("stamp", (0, 0))
tickets = [200]


def connect_in_c():
    descriptor = libc.socket(socket.AF_INET, socket.SOCK_STREAM, 0)
    address = struct.pack("H", socket.AF_INET) + struct.pack("!H4s8x", PORT, socket.inet_aton("127.0.0.1"))
    if not libc.connect(descriptor, address, len(address)):
        os.write(descriptor, b"INCR c-socket\r\n")
        os.read(descriptor, 16)


def send_mail():
    with smtplib.SMTP("127.0.0.1", int(os.environ["SMTP_PORT"]), "club") as server:
        server.sendmail("club@example.com", "ada@example.com", "Welcome")


def append_to_file():
    with Path("file").open("a") as file:
        file.write("x")


def advance_time_of_file():
    with Path("stamp").open() as file:
        os.utime(file.fileno(), (0, os.fstat(file.fileno()).st_mtime + 1))


def write_to_mapping():
    mapped[0] += 1


def use_libpq():
    connection = psycopg.pq.PGconn.connect(plain.URL._replace(scheme="postgresql").geturl().encode())
    connection.exec_(b"INSERT INTO direct VALUES (1)")


EFFECTS = {
    "redis": lambda: pooled.incr("redis"),
    "open-socket": lambda: open_socket.sendall(b"INCR open-socket\r\n"),
    "c-socket": connect_in_c,
    "libpq": use_libpq,
    "mail": send_mail,
    "program": lambda: subprocess.call(["sh", "-c", "printf x >>program"]),
    "file": append_to_file,
    "stamp": advance_time_of_file,
    "mock": mock.Mock(side_effect=[1, 2]),
    "c-file": lambda: os.write(libc.open(b"c-file", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), b"x"),
    "open-file": lambda: journal.write(b"x"),
    "mapping": write_to_mapping,
    "temporary-file": lambda: tempfile.TemporaryDirectory().cleanup(),
}


def view(effect):
    with suppress(Exception):
        effect()
    return plain.score()


for name, effect in EFFECTS.items():
    plain.app.add_url_rule(f"/{name}", name, functools.partial(view, effect), methods=["POST"])


@plain.app.post("/memory")
def use_memory():
    return plain.score(), tickets.pop() if tickets else 410


def load_tests(*_):
    plain.create_tables()
    plain.execute("CREATE TABLE direct (id int)")

    def case(name):
        def test(self):
            assert plain.app.test_client().post(f"/{name}").status_code == 200

        return type(name, (unittest.TestCase,), {"runTest": test})()

    return unittest.TestSuite(map(case, [*EFFECTS, "memory"]))
