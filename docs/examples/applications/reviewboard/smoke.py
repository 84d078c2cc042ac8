import json
import unittest
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import client

HEADERS = {"Authorization": "Basic YWRtaW46YWRtaW4=", "Accept": "application/json"}  # admin:admin


def call(method, path, **fields):
    """This API takes forms, and answers with JSON."""
    request = Request(f"{client.URL}/api/{path}/", urlencode(fields).encode() or None, HEADERS, method=method)
    with urlopen(request, timeout=20) as response:
        return json.loads(response.read() or "null")


def count(path):
    return call("GET", path)["total_results"]


def create_request():
    path = f"review-requests/{call('POST', 'review-requests')['review_request']['id']}"
    call("PUT", f"{path}/draft", summary="Fix a typo", description="In the title", target_people="admin")
    return path


class Groups(unittest.TestCase):
    def test_a_group_is_created_renamed_and_deleted(self):
        call("POST", "groups", name=(name := client.fresh()), display_name="Writers")
        call("PUT", path := f"groups/{name}", display_name="Editors")
        assert call("GET", path)["group"]["display_name"] == "Editors"
        call("DELETE", path)

    def test_a_default_reviewer_is_added_and_removed(self):
        rule = {"name": client.fresh(), "file_regex": "^docs/"}
        added = call("POST", "default-reviewers", **rule)["default_reviewer"]
        call("PUT", path := f"default-reviewers/{added['id']}", users="admin", **rule)
        assert len(call("GET", path)["default_reviewer"]["users"]) == 1
        call("DELETE", path)


class NewRequests(unittest.TestCase):
    def test_a_request_is_published(self):
        call("PUT", f"{(path := create_request())}/draft", public=1)
        assert call("GET", path)["review_request"]["public"]
        assert count(f"{path}/changes") == 0


class Published(unittest.TestCase):
    def setUp(self):
        self.path = create_request()
        call("PUT", f"{self.path}/draft", public=1)

    def field(self, name):
        return call("GET", self.path)["review_request"][name]

    def begin_review(self):
        return f"{self.path}/reviews/{call('POST', f'{self.path}/reviews', ship_it=1)['review']['id']}"

    def raise_issue(self, review):
        reply = call("POST", f"{review}/general-comments", text="Add a test", issue_opened=1)
        return f"{review}/general-comments/{reply['general_comment']['id']}"


class Requests(Published):
    def test_a_request_is_revised(self):
        call("PUT", f"{self.path}/draft", summary="Fix two typos")
        call("PUT", f"{self.path}/draft", public=1)
        assert (self.field("summary"), count(f"{self.path}/changes")) == ("Fix two typos", 1)

    def test_a_request_is_closed_and_reopened(self):
        call("PUT", self.path, status="submitted")
        assert count(f"{self.path}/changes") == 1
        call("PUT", self.path, status="pending")
        assert (self.field("status"), count(f"{self.path}/changes")) == ("pending", 2)

    def test_a_review_is_begun_and_discarded(self):
        review = self.begin_review()
        assert call("GET", f"{self.path}/reviews/draft")["review"]["ship_it"]
        call("DELETE", review)
        assert count(f"{self.path}/reviews") == 0

    def test_a_request_is_deleted(self):
        call("DELETE", self.path)


class Drafts(Published):
    def setUp(self):
        super().setUp()
        self.review = self.begin_review()

    def test_a_review_with_an_issue_is_published(self):
        self.raise_issue(self.review)
        call("PUT", self.review, public=1)
        assert (self.field("ship_it_count"), self.field("issue_open_count")) == (1, 1)


class Reviews(Published):
    def setUp(self):
        super().setUp()
        self.review = self.begin_review()
        self.issue = self.raise_issue(self.review)
        call("PUT", self.review, public=1)

    def test_an_issue_is_resolved(self):
        call("PUT", self.issue, issue_status="resolved")
        assert (self.field("issue_open_count"), self.field("issue_resolved_count")) == (0, 1)

    def test_a_review_gets_a_reply(self):
        reply = call("POST", f"{self.review}/replies", body_top="Thanks")["reply"]
        call("PUT", f"{self.review}/replies/{reply['id']}", public=1)
        assert count(f"{self.review}/replies") == 1
