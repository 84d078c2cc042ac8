import unittest
from functools import partial

import client
from client import fresh

call = partial(client.call, Authorization="Basic dGVzdDp0ZXN0")  # test:test


def read(path):
    return call("GET", path)["data"]


def version(path):
    return f'"{read(path)["last_modified"]}"'


class Kinto(unittest.TestCase):
    def setUp(self):
        self.bucket = f"/v1/buckets/{fresh()}"
        self.notes = f"{self.bucket}/collections/notes"
        self.records = f"{self.notes}/records"
        self.note = f"{self.records}/first"
        for path in (self.bucket, self.notes, self.note):
            call("PUT", path, {"data": {"text": "draft", "tags": []}})

    def test_buckets(self):
        call("POST", "/v1/buckets", {"data": {"id": (name := fresh())}})
        call("PUT", bucket := f"/v1/buckets/{name}", {"data": {"title": "Work"}})
        call("PATCH", bucket, {"data": {"color": "red"}})
        assert read(bucket)["title"] == "Work"
        call("DELETE", self.bucket)

    def test_collections(self):
        call("POST", f"{self.bucket}/collections", {"data": {"id": "tasks"}})
        call("PUT", f"{self.bucket}/collections/links", {})
        call("PATCH", self.notes, {"data": {"title": "Notes"}})
        call("DELETE", self.notes)
        assert len(read(f"{self.bucket}/collections")) == 2

    def test_new_records(self):
        call("POST", self.records, {"data": {"text": "second"}})
        call("POST", self.records, {"data": {"id": "third", "text": "third"}})
        call("PUT", f"{self.records}/fourth", {"data": {"text": "fourth"}}, If_None_Match="*")
        assert len(read(self.records)) == 4

    def test_two_fields_are_edited(self):
        call("PATCH", self.note, {"data": {"text": "final"}})
        call("PATCH", self.note, {"data": {"color": "red"}})
        assert read(self.note).items() >= {"text": "final", "color": "red"}.items()

    def test_json_patch(self):
        operations = [{"op": "add", "path": "/data/tags/-", "value": "urgent"}]
        call("PATCH", self.note, operations, Content_Type="application/json-patch+json")
        assert read(self.note)["tags"] == ["urgent"]

    def test_edit_if_unchanged(self):
        call("PATCH", self.note, {"data": {"text": "final"}}, If_Match=version(self.note))
        assert read(self.note)["text"] == "final"

    def test_replace_if_unchanged(self):
        call("PUT", self.note, {"data": {"text": "new"}}, If_Match=version(self.note))
        assert read(self.note)["text"] == "new"

    def test_delete_if_unchanged(self):
        call("DELETE", self.note, If_Match=version(self.note))
        assert read(self.records) == []

    def test_batch(self):
        requests = [{"method": "PUT", "path": f"{self.records}/{name}", "body": {}} for name in "ab"]
        call("POST", "/v1/batch", {"requests": requests})
        assert len(read(self.records)) == 3
        call("DELETE", self.records)
        assert read(self.records) == []
