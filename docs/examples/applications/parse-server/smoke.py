import json
import unittest
from urllib.parse import urlencode

import client

KEYS = {"X_Parse_Application_Id": "test", "X_Parse_Master_Key": "only-for-this-test"}


def call(method, path, body=None):
    return client.call(method, f"/parse/{path}", body, **KEYS)


def find(path, **where):
    return call("GET", f"{path}?{urlencode({'where': json.dumps(where)})}")["results"]


def graphql(query, **variables):
    reply = client.call("POST", "/graphql", {"query": query, "variables": variables}, **KEYS)
    assert "errors" not in reply, reply
    return reply["data"]


class Objects(unittest.TestCase):
    def setUp(self):
        self.title = client.fresh()
        self.key = call("POST", "classes/Song", {"title": self.title, "plays": 0, "tags": []})["objectId"]
        self.song = f"classes/Song/{self.key}"

    def test_an_object_is_created(self):
        call("POST", "classes/Song", {"title": (title := client.fresh())})
        assert len(find("classes/Song", title=title)) == 1

    def test_operators_change_an_object(self):
        call("PUT", self.song, {"plays": {"__op": "Increment", "amount": 1}})
        call("PUT", self.song, {"tags": {"__op": "AddUnique", "objects": ["jazz", "live"]}})
        call("PUT", self.song, {"tags": {"__op": "Remove", "objects": ["live"]}})
        song = call("GET", self.song)
        assert (song["plays"], song["tags"]) == (1, ["jazz"])

    def test_an_object_is_deleted(self):
        call("DELETE", self.song)
        assert find("classes/Song", title=self.title) == []

    def test_a_relation_is_added_and_removed(self):
        pointer = {"__type": "Pointer", "className": "Song", "objectId": self.key}
        related = {"$relatedTo": {"object": pointer, "key": "covers"}}
        call("PUT", self.song, {"covers": {"__op": "AddRelation", "objects": [pointer]}})
        assert len(find("classes/Song", **related)) == 1
        call("PUT", self.song, {"covers": {"__op": "RemoveRelation", "objects": [pointer]}})
        assert find("classes/Song", **related) == []

    def test_graphql_creates_an_object(self):
        create = "mutation ($title: String) { createSong(input: {fields: {title: $title}}) { song { id } } }"
        count = "query ($title: String) { songs(where: {title: {equalTo: $title}}) { count } }"
        graphql(create, title=self.title)
        assert graphql(count, title=self.title)["songs"]["count"] == 2

    def test_graphql_changes_and_deletes_an_object(self):
        update = "mutation ($id: ID!) { updateSong(input: {id: $id, fields: {plays: 3}}) { song { id } } }"
        graphql(update, id=self.key)
        assert graphql("query ($id: ID!) { song(id: $id) { plays } }", id=self.key)["song"]["plays"] == 3
        graphql("mutation ($id: ID!) { deleteSong(input: {id: $id}) { song { id } } }", id=self.key)
        assert find("classes/Song", title=self.title) == []


class Settings(unittest.TestCase):
    def test_a_class_is_created_changed_and_deleted(self):
        call("POST", schema := f"schemas/{client.fresh()}", {"fields": {"title": {"type": "String"}}})
        call("PUT", schema, {"fields": {"year": {"type": "Number"}}})
        call("PUT", schema, {"fields": {"title": {"__op": "Delete"}}})
        assert call("GET", schema)["fields"].keys() & {"title", "year"} == {"year"}
        call("DELETE", schema)

    def test_a_device_is_registered(self):
        device = {"installationId": client.fresh()}
        call("POST", "installations", device | {"deviceType": "android"})
        (installation,) = find("installations", **device)
        call("PUT", path := f"installations/{installation['objectId']}", {"channels": ["news"]})
        assert call("GET", path)["channels"] == ["news"]
        call("DELETE", path)
        assert find("installations", **device) == []

    def test_a_parameter_is_set(self):
        call("PUT", "config", {"params": {"motto": (motto := client.fresh())}})
        assert call("GET", "config")["params"]["motto"] == motto

    def test_a_webhook_is_registered_and_removed(self):
        hook = {"functionName": client.fresh(), "url": "http://example.com/old"}
        call("POST", "hooks/functions", hook)
        call("PUT", path := f"hooks/functions/{hook['functionName']}", {"url": "http://example.com/new"})
        assert call("GET", path)["url"] == "http://example.com/new"
        call("PUT", path, {"__op": "Delete"})
