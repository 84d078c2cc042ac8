import json
import unittest
from urllib.parse import urlencode

from client import call, fresh


class Documents(unittest.TestCase):
    def setUp(self):
        self.title = fresh()

    def create(self, kind, **fields):
        document = call("POST", f"/{kind}", {"title": self.title, "text": "first"} | fields)
        self.path, self.etag = f"/{kind}/{document['_id']}", document["_etag"]

    def change(self, method, text):
        self.etag = call(method, self.path, {"title": self.title, "text": text}, If_Match=self.etag)["_etag"]
        assert call("GET", self.path)["text"] == text

    def delete(self):
        call("DELETE", self.path, If_Match=self.etag)

    def query(self, kind):
        return f"/{kind}?{urlencode({'where': json.dumps({'title': self.title})})}"

    def count(self, kind):
        return call("GET", self.query(kind))["_meta"]["total"]

    def test_a_book_has_a_unique_number(self):
        self.create("books", isbn=fresh())
        assert self.count("books") == 1

    def test_books_are_added_together(self):
        call("POST", "/books", [{"title": self.title, "isbn": fresh()} for _ in range(2)])
        assert self.count("books") == 2

    def test_a_book_is_changed_and_deleted(self):
        self.create("books")
        self.change("PATCH", "second")
        self.change("PUT", "third")
        self.delete()

    def test_a_page_keeps_its_versions(self):
        self.create("pages")
        self.change("PATCH", "second")
        self.change("PUT", "third")
        assert call("GET", f"{self.path}?version=all")["_meta"]["total"] == 3
        self.delete()

    def test_a_note_is_deleted_softly(self):
        self.create("notes")
        self.change("PATCH", "second")
        self.change("PUT", "third")
        self.delete()
        assert self.count("notes") == 0

    def test_a_draft_gets_the_id_that_its_client_has_chosen(self):
        self.path = f"/drafts/{fresh()[1:]:0>24}"
        self.etag = call("PUT", self.path, {"title": self.title})["_etag"]
        self.change("PATCH", "second")

    def test_drafts_are_deleted_together(self):
        self.create("drafts")
        self.change("PATCH", "second")
        self.change("PUT", "third")
        call("DELETE", self.query("drafts"))
        assert self.count("drafts") == 0
