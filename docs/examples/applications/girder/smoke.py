import unittest
from urllib.parse import urlencode

import client


def call(method, path, body=None, **parameters):
    query = f"?{urlencode(parameters)}" if parameters else ""
    return client.call(method, f"/api/v1/{path}{query}", body, Girder_Token="only-for-this-test")


def create(kind, **parameters):
    return call("POST", kind, **parameters)["_id"]


def names(kind, **parameters):
    return [one["name"] for one in call("GET", kind, **parameters)]


class Collections(unittest.TestCase):
    def test_a_collection_is_edited(self):
        path = f"collection/{create('collection', name=client.fresh())}"
        call("PUT", path, description="Field work")
        call("PUT", f"{path}/metadata", {"year": 2026, "draft": True})
        call("DELETE", f"{path}/metadata", ["draft"])
        collection = call("GET", path)
        assert (collection["description"], collection["meta"]) == ("Field work", {"year": 2026})

    def test_a_folder_is_added(self):
        collection = create("collection", name=client.fresh())
        create("folder", parentType="collection", parentId=collection, name="maps")
        assert names("folder", parentType="collection", parentId=collection) == ["maps"]


class Contents(unittest.TestCase):
    def setUp(self):
        self.collection = create("collection", name=client.fresh())
        self.parent = {"parentType": "collection", "parentId": self.collection}
        self.folder, self.archive = (create("folder", name=name, **self.parent) for name in ("new", "old"))
        self.item = create("item", folderId=self.folder, name="survey")
        self.file = self.upload("north.txt")

    def upload(self, name):
        upload = create("file", parentType="item", parentId=self.item, name=name, size=6)
        return call("POST", "file/chunk", "data", uploadId=upload, offset=0)["_id"]  # 6 bytes as JSON

    def sizes(self):
        paths = f"folder/{self.folder}", f"folder/{self.archive}", f"collection/{self.collection}"
        return [call("GET", path)["size"] for path in paths]

    def test_a_folder_is_edited(self):
        call("PUT", path := f"folder/{self.folder}", name="recent")
        call("PUT", f"{path}/metadata", {"year": 2026, "draft": True})
        call("DELETE", f"{path}/metadata", ["draft"])
        folder = call("GET", path)
        assert (folder["name"], folder["meta"]) == ("recent", {"year": 2026})

    def test_a_folder_is_moved(self):
        call("PUT", f"folder/{self.folder}", parentType="folder", parentId=self.archive)
        assert names("folder", parentType="folder", parentId=self.archive) == ["new"]
        assert self.sizes() == [6, 0, 6]

    def test_an_item_is_added(self):
        create("item", folderId=self.folder, name="notes", reuseExisting="true")
        assert names("item", folderId=self.folder) == ["notes", "survey"]

    def test_an_item_is_edited_and_moved(self):
        call("PUT", f"item/{self.item}/metadata", {"year": 2026, "draft": True})
        call("DELETE", f"item/{self.item}/metadata", ["draft"])
        call("PUT", f"item/{self.item}", folderId=self.archive)
        assert self.sizes() == [0, 6, 6]
        assert call("GET", f"item/{self.item}")["meta"] == {"year": 2026}

    def test_an_item_is_copied(self):
        call("POST", f"item/{self.item}/copy", folderId=self.archive)
        assert names("item", folderId=self.archive) == ["survey"]

    def test_an_item_is_deleted(self):
        call("DELETE", f"item/{self.item}")
        assert self.sizes() == [0, 0, 0]

    def test_a_file_is_uploaded_and_renamed(self):
        call("PUT", f"file/{self.upload('south.txt')}", name="west.txt")
        assert names(f"item/{self.item}/files") == ["north.txt", "west.txt"]
        assert self.sizes() == [12, 0, 12]

    def test_a_file_is_copied(self):
        call("POST", f"file/{self.file}/copy", itemId=self.item)
        assert self.sizes() == [12, 0, 12]

    def test_a_file_is_deleted(self):
        call("DELETE", f"file/{self.file}")
        assert self.sizes() == [0, 0, 0]
