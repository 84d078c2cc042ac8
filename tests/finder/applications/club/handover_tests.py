import os
import threading
import unittest

import handover
from alchemy import Base
from fastapi.testclient import TestClient


def wait_for_job():
    """Wait only in the test's own request, so that a copy answers before its job has written."""
    while os.getpid() == PROCESS and not handover.execute("SELECT points FROM members"):
        pass


PROCESS = os.getpid()
handover.app.state.wait_for_job = wait_for_job


class Club(unittest.TestCase):
    def post(self, path):
        Base.metadata.drop_all(handover.engine)
        Base.metadata.create_all(handover.engine)
        handover.execute("INSERT INTO members (id, name, points) VALUES (1, 'ada', 0)")
        handover.app.state.tickets = threading.Semaphore()
        assert TestClient(handover.app).post(f"/{path}").status_code == 200


for path in os.environ["PATHS"].split():
    setattr(Club, f"test_{path}", lambda self, path=path: self.post(path))
