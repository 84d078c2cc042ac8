import unittest
from urllib.parse import urlencode

from client import call, fresh

API = "/api/2.0/mlflow"
NOW = 1_700_000_000_000


def send(path, method="POST", **fields):
    return call(method, f"{API}/{path}", fields)


def get(path, **query):
    return call("GET", f"{API}/{path}?{urlencode(query)}")


class Experiments(unittest.TestCase):
    def setUp(self):
        self.key = {"experiment_id": send("experiments/create", name=fresh())["experiment_id"]}

    def read(self):
        return get("experiments/get", **self.key)["experiment"]

    def test_create(self):
        send("experiments/create", name=(name := fresh()))
        assert get("experiments/get-by-name", experiment_name=name)["experiment"]["name"] == name

    def test_tag(self):
        send("experiments/set-experiment-tag", key="team", value="vision", **self.key)
        assert self.read()["tags"] == [{"key": "team", "value": "vision"}]

    def test_rename_delete_and_restore(self):
        send("experiments/update", new_name=fresh(), **self.key)
        send("experiments/delete", **self.key)
        send("experiments/restore", **self.key)
        assert self.read()["lifecycle_stage"] == "active"


class Runs(unittest.TestCase):
    def setUp(self):
        self.experiment = send("experiments/create", name=fresh())["experiment_id"]
        run = send("runs/create", experiment_id=self.experiment, run_name="first", start_time=NOW)["run"]
        self.key = {"run_id": run["info"]["run_id"]}

    def read(self):
        return get("runs/get", **self.key)["run"]

    def test_create_and_finish(self):
        send("runs/create", experiment_id=self.experiment, run_name="second", start_time=NOW)
        send("runs/update", status="FINISHED", end_time=NOW + 1, **self.key)
        assert self.read()["info"]["status"] == "FINISHED"

    def test_tag(self):
        send("runs/set-tag", key="stage", value="test", **self.key)
        assert {"key": "stage", "value": "test"} in self.read()["data"]["tags"]
        send("runs/delete-tag", key="stage", **self.key)
        assert len(self.read()["data"]["tags"]) == 1

    def test_parameter_and_metric(self):
        send("runs/log-parameter", key="rate", value="0.1", **self.key)
        send("runs/log-metric", key="loss", value=0.5, timestamp=NOW, **self.key)
        assert self.read()["data"]["metrics"][0]["value"] == 0.5

    def test_batch(self):
        metrics = [{"key": "loss", "value": 1 / step, "timestamp": NOW, "step": step} for step in (1, 2)]
        pairs = [{"key": "model", "value": "small"}]
        send("runs/log-batch", metrics=metrics, params=pairs, tags=pairs, **self.key)
        assert len(get("metrics/get-history", metric_key="loss", **self.key)["metrics"]) == 2

    def test_inputs(self):
        dataset = {"name": "images", "digest": "abc", "source_type": "local", "source": "{}"}
        send("runs/log-inputs", datasets=[{"dataset": dataset}], **self.key)
        assert len(self.read()["inputs"]["dataset_inputs"]) == 1


class Models(unittest.TestCase):
    def setUp(self):
        self.name = fresh()
        send("registered-models/create", name=self.name)
        send("model-versions/create", name=self.name, source="s3://models/1")

    def read(self):
        return get("registered-models/get", name=self.name)["registered_model"]

    def test_version(self):
        send("model-versions/create", name=self.name, source="s3://models/2")
        assert self.read()["latest_versions"][0]["version"] == "2"

    def test_alias(self):
        send("registered-models/alias", name=self.name, alias="champion", version="1")
        assert self.read()["aliases"] == [{"alias": "champion", "version": "1"}]

    def test_tags(self):
        send("registered-models/set-tag", name=self.name, key="task", value="vision")
        send("model-versions/set-tag", name=self.name, version="1", key="checked", value="yes")
        assert self.read()["tags"] == [{"key": "task", "value": "vision"}]

    def test_describe_and_delete(self):
        send("registered-models/update", "PATCH", name=self.name, description="Finds cats")
        send("model-versions/delete", "DELETE", name=self.name, version="1")
        assert "latest_versions" not in self.read()
