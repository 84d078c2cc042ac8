"""An editor writes and files posts, through the REST API."""

import unittest

from client import call, fresh


def api(method, path, **body):
    return call(method, f"/wp-json/wp/v2/{path}", body or None)


class Posts(unittest.TestCase):
    def setUp(self):
        self.number = api("POST", "posts", title=fresh(), content="Hello", status="publish")["id"]
        self.post = f"posts/{self.number}"

    def test_edit(self):
        api("PATCH", self.post, title="Better")
        api("PATCH", self.post, content="Goodbye")
        post = api("GET", f"{self.post}?context=edit")
        assert (post["title"]["raw"], post["content"]["raw"]) == ("Better", "Goodbye")

    def test_delete(self):
        assert api("DELETE", self.post)["status"] == "trash"
        api("DELETE", f"{self.post}?force=true")
        assert not api("GET", f"posts?include={self.number}&status=trash")

    def test_sticky(self):
        api("PATCH", self.post, sticky=True)
        assert api("GET", self.post)["sticky"]
        api("PATCH", self.post, sticky=False)
        assert not api("GET", self.post)["sticky"]

    def test_custom_field(self):
        api("PATCH", self.post, meta={"subtitle": "A greeting"})
        assert api("GET", self.post)["meta"]["subtitle"] == "A greeting"

    def test_tag(self):
        tag = api("POST", "tags", name=fresh())["id"]
        api("PATCH", self.post, tags=[tag])
        assert api("GET", f"tags/{tag}")["count"] == 1
        api("DELETE", f"tags/{tag}?force=true")
        assert not api("GET", self.post)["tags"]

    def test_category(self):
        category = api("POST", "categories", name=fresh())["id"]
        api("PATCH", f"categories/{category}", description="News")
        api("PATCH", self.post, categories=[category])
        assert api("GET", self.post)["categories"] == [category]
        api("DELETE", f"categories/{category}?force=true")
        assert category not in api("GET", self.post)["categories"]

    def test_comment(self):
        comment = api("POST", "comments", post=self.number, content=fresh())["id"]
        api("PATCH", f"comments/{comment}", content="Well said")
        assert "Well said" in api("GET", f"comments/{comment}")["content"]["rendered"]
        api("DELETE", f"comments/{comment}")
        assert not api("GET", f"comments?post={self.number}")


class Pages(unittest.TestCase):
    def test_publish_a_draft(self):
        page = api("POST", "pages", title=(title := fresh()))["id"]
        api("PATCH", f"pages/{page}", status="publish")
        assert [found["id"] for found in api("GET", f"pages?slug={title}")] == [page]
