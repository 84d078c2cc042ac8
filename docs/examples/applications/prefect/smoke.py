import unittest

import client
from client import fresh


def call(method, path, **fields):
    return client.call(method, f"/api/{path}", fields or None)


def create(kind, **fields):
    """Return the path and the id of a new object."""
    id = call("POST", f"{kind}/", **fields)["id"]
    return f"{kind}/{id}", id


class Flows(unittest.TestCase):
    def setUp(self):
        self.flow, self.flow_id = create("flows", name=fresh())

    def test_flow(self):
        flow, _ = create("flows", name=fresh())
        call("PATCH", flow, tags=["nightly"])
        call("DELETE", self.flow)
        assert call("GET", flow)["tags"] == ["nightly"]

    def test_run(self):
        run, _ = create("flow_runs", flow_id=self.flow_id, idempotency_key=fresh())
        call("PATCH", run, name="first")
        assert call("GET", run)["name"] == "first"

    def test_states(self):
        run, id = create("flow_runs", flow_id=self.flow_id)
        for state in ("RUNNING", "COMPLETED"):
            call("POST", f"{run}/set_state", state={"type": state})
        assert len(call("GET", f"flow_run_states/?flow_run_id={id}")) == 3

    def test_labels(self):
        run, _ = create("flow_runs", flow_id=self.flow_id)
        call("PATCH", f"{run}/labels", team="vision")
        call("PATCH", f"{run}/labels", stage="test")
        assert call("GET", run)["labels"].keys() >= {"team", "stage"}

    def test_task(self):
        _, id = create("flow_runs", flow_id=self.flow_id)
        task, _ = create("task_runs", flow_run_id=id, task_key="load", dynamic_key="0")
        call("POST", f"{task}/set_state", state={"type": "FAILED"})
        assert call("GET", task)["state_type"] == "FAILED"

    def test_deployment(self):
        schedules = [{"schedule": {"cron": "0 3 * * *"}, "active": False}]
        deployment, _ = create("deployments", name="nightly", flow_id=self.flow_id, schedules=schedules)
        assert len(call("GET", deployment)["schedules"]) == 1

    def test_new_schedule(self):
        deployment, _ = create("deployments", name="nightly", flow_id=self.flow_id)
        call("PATCH", deployment, schedules=[{"schedule": {"cron": "0 4 * * *"}, "active": False}])
        assert len(call("GET", deployment)["schedules"]) == 1


class Resources(unittest.TestCase):
    def test_variable(self):
        variable, _ = create("variables", name=fresh(), value="a")
        call("PATCH", variable, value="b")
        assert call("GET", variable)["value"] == "b"
        call("DELETE", variable)

    def test_work_pool(self):
        create("work_pools", name=(name := fresh()), type="process")
        call("POST", f"work_pools/{name}/queues", name="urgent")
        call("PATCH", f"work_pools/{name}/queues/urgent", description="Comes first")
        assert call("GET", f"work_pools/{name}/queues/urgent")["description"] == "Comes first"

    def test_artifact(self):
        artifact, _ = create("artifacts", key=(key := fresh()), type="markdown", data="draft")
        call("PATCH", artifact, data="final")
        assert call("GET", f"artifacts/{key}/latest")["data"] == "final"
        call("DELETE", artifact)
