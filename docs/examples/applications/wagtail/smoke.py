"""An editor fills in the admin's forms, and a visitor reads the site."""

import json
import re
import unittest
from http.client import HTTPConnection
from urllib.parse import urlencode

from client import URL, fresh

HOME = 2
PUBLISH = {"action-publish": "1"}


def send(method, path, status, fields=None):
    """Return the place that the reply redirects to, or else its text."""
    connection = HTTPConnection(URL.removeprefix("http://"), timeout=20)
    headers = {"Content-Type": "application/x-www-form-urlencoded"}
    connection.request(method, path, fields and urlencode(fields), headers)
    with connection.getresponse() as response:
        text = response.read().decode()
    connection.close()
    assert response.status == status, f"{method} {path}: {response.status}"
    return response.getheader("Location", text)


def submit(form, **fields):
    return send("POST", f"/admin/{form}/", 302, fields)


def visit(path):
    return json.loads(send("GET", path, 200))


def publish(parent, slug):
    submit(f"pages/add/blog/article/{parent}", title=slug, slug=slug, **PUBLISH)


def find(listing, name, link):
    """Return the id in the last link of a kind that comes before a name."""
    return re.findall(rf"{link}/(\d+)/", send("GET", f"/admin/{listing}", 200).rpartition(name)[0])[-1]


class Pages(unittest.TestCase):
    def setUp(self):
        publish(HOME, slug := fresh())
        self.path = f"/{slug}/"
        self.section = visit(self.path)["id"]
        publish(self.section, "first")
        publish(self.section, "second")
        self.first = visit(f"{self.path}first/")["id"]

    def assert_children(self, *titles):
        visit(f"{self.path}second/")
        assert visit(self.path)["children"] == list(titles)

    def test_add(self):
        publish(self.section, "third")
        self.assert_children("first", "second", "third")

    def test_edit(self):
        submit(f"pages/{self.first}/edit", title="better", slug="first", **PUBLISH)
        self.assert_children("better", "second")

    def test_rename(self):
        submit(f"pages/{self.first}/edit", title="first", slug="renamed", **PUBLISH)
        visit(f"{self.path}renamed/")
        assert send("GET", f"{self.path}first/", 301).endswith("/renamed/")

    def test_delete(self):
        submit(f"pages/{self.first}/delete")
        self.assert_children("second")

    def test_unpublish(self):
        submit(f"pages/{self.first}/unpublish")
        self.assert_children("second")

    def test_copy(self):
        fields = {"new_title": "copy", "new_slug": "copy", "new_parent_page": self.section}
        submit(f"pages/{self.first}/copy", publish_copies="on", **fields)
        self.assert_children("first", "second", "copy")

    def test_alias(self):
        fields = {"new_title": "first", "new_slug": "alias", "new_parent_page": self.section}
        submit(f"pages/{self.first}/copy", publish_copies="on", alias="on", **fields)
        submit(f"pages/{visit(f'{self.path}alias/')['id']}/convert_alias")
        self.assert_children("first", "second", "first")

    def test_move(self):
        submit(f"pages/{self.first}/move/{visit(f'{self.path}second/')['id']}/confirm")
        self.assert_children("second")
        visit(f"{self.path}second/first/")

    def test_reorder(self):
        send("POST", f"/admin/pages/{self.first}/set_position/?position=1", 200)
        self.assert_children("second", "first")


class Settings(unittest.TestCase):
    def test_redirect(self):
        submit("redirects/add", old_path=f"/{(old := fresh())}", redirect_link="http://example.com/a")
        assert send("GET", f"/{old}", 302).endswith("/a")
        redirect = find(f"redirects/results/?q={old}", old, "redirects")
        submit(f"redirects/{redirect}", old_path=f"/{old}", redirect_link="http://example.com/b")
        assert send("GET", f"/{old}", 302).endswith("/b")
        submit(f"redirects/{redirect}/delete")
        send("GET", f"/{old}", 404)

    def test_collection(self):
        submit("collections/add", name=(name := fresh()), parent=1)
        collection = find("collections/", name, "collections")
        submit(f"collections/{collection}", name=f"{name}-old", parent=1)
        submit(f"collections/{collection}/delete")
        assert name not in send("GET", "/admin/collections/", 200)

    def test_site(self):
        submit("sites/new", hostname=(host := fresh()), port=80, root_page=HOME)
        site = find(f"sites/results/?q={host}", host, "sites/edit")
        submit(f"sites/edit/{site}", hostname=host, port=81, root_page=HOME)
        submit(f"sites/delete/{site}")
        send("GET", f"/admin/sites/edit/{site}/", 404)

    def test_promoted_search_result(self):
        picks = {"TOTAL_FORMS": 1, "INITIAL_FORMS": 0, "0-page": HOME, "0-ORDER": 1}
        fields = {f"editors_picks-{name}": value for name, value in picks.items()}
        submit("searchpicks/add", query_string=(query := fresh()), **fields)
        assert query in send("GET", f"/admin/searchpicks/results/?q={query}", 200)
