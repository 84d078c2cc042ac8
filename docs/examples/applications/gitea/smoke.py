"""A developer keeps a repository and its issues, through the REST API."""

import unittest

from client import call, fresh


class InRepository(unittest.TestCase):
    def setUp(self):
        self.user = fresh()
        assert self.api("GET", "/user")["login"] == self.user
        self.name = self.api("POST", "/user/repos", name=fresh())["full_name"]

    def api(self, method, path, **body):
        return call(method, f"/api/v1{path}", body or None, X_WebAuth_User=self.user)

    def repo(self, method, path="", **body):
        return self.api(method, f"/repos/{self.name}{path}", **body)


class Repositories(InRepository):
    def test_describe(self):
        self.repo("PATCH", description="Notes")
        self.repo("PUT", f"/topics/{(topic := fresh())}")
        assert self.repo("GET")["description"] == "Notes"
        assert self.repo("GET", "/topics")["topics"] == [topic]
        self.repo("DELETE", f"/topics/{topic}")
        assert not self.repo("GET", "/topics")["topics"]

    def test_star(self):
        self.api("PUT", f"/user/starred/{self.name}")
        assert self.repo("GET")["stars_count"] == 1
        self.api("DELETE", f"/user/starred/{self.name}")
        assert self.repo("GET")["stars_count"] == 0

    def test_watch(self):
        self.repo("DELETE", "/subscription")
        assert self.repo("GET")["watchers_count"] == 0
        self.repo("PUT", "/subscription")
        assert self.repo("GET")["watchers_count"] == 1


class Issues(InRepository):
    def setUp(self):
        super().setUp()
        self.issue = f"/issues/{self.repo('POST', '/issues', title=fresh())['number']}"

    def test_edit_and_close(self):
        self.repo("PATCH", self.issue, title="A typo")
        self.repo("PATCH", self.issue, state="closed")
        assert self.repo("GET", self.issue)["title"] == "A typo"
        assert self.repo("GET")["open_issues_count"] == 0

    def test_label(self):
        label = self.repo("POST", "/labels", name=fresh(), color="#ff0000")["id"]
        self.repo("POST", f"{self.issue}/labels", labels=[label])
        self.repo("PATCH", f"/labels/{label}", color="#00ff00")
        assert [shown["color"] for shown in self.repo("GET", self.issue)["labels"]] == ["00ff00"]
        self.repo("DELETE", f"{self.issue}/labels/{label}")
        assert not self.repo("GET", self.issue)["labels"]

    def test_milestone(self):
        milestone = self.repo("POST", "/milestones", title=fresh())["id"]
        self.repo("PATCH", self.issue, milestone=milestone)
        assert self.repo("GET", f"/milestones/{milestone}")["open_issues"] == 1
        self.repo("DELETE", f"/milestones/{milestone}")
        assert self.repo("GET", self.issue)["milestone"] is None

    def test_comment(self):
        comment = self.repo("POST", f"{self.issue}/comments", body="Me to")["id"]
        self.repo("PATCH", f"/issues/comments/{comment}", body="Me too")
        self.repo("POST", f"/issues/comments/{comment}/reactions", content="heart")
        assert [shown["body"] for shown in self.repo("GET", f"{self.issue}/comments")] == ["Me too"]
        self.repo("DELETE", f"/issues/comments/{comment}")
        assert self.repo("GET", self.issue)["comments"] == 0
