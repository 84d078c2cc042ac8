import unittest
from base64 import b64encode
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener

import client

PROJECT = {"name": "Holiday", "password": "sesame", "contact_email": "ada@example.com"}


class Project(unittest.TestCase):
    def create(self):
        self.project = client.call("POST", "/api/projects", PROJECT | {"id": client.fresh()})

    def call(self, method, path, body=None):
        key = b64encode(f"{self.project}:sesame".encode()).decode()
        return client.call(method, f"/api/projects/{self.project}{path}", body, Authorization=f"Basic {key}")

    def members(self):
        return [member["name"] for member in self.call("GET", "/members") if member["activated"]]

    def balances(self):
        return [member["balance"] for member in self.call("GET", "/statistics")]

    def lunch(self, **changes):
        return {"date": "2026-05-01", "what": "Lunch", "amount": "30", "payer": self.ada} | changes

    def setUp(self):
        self.create()
        self.ada, self.bob, self.eve = (
            self.call("POST", "/members", {"name": name}) for name in ("Ada", "Bob", "Eve")
        )
        self.bill = self.call("POST", "/bills", self.lunch(payed_for=[self.ada]))


class Api(Project):
    def test_a_project_is_created_and_renamed(self):
        self.create()
        self.call("PUT", "", PROJECT | {"name": "Trip", "current_password": "sesame", "project_history": "y"})
        assert self.call("GET", "")["name"] == "Trip"

    def test_a_project_is_deleted(self):
        assert self.call("DELETE", "") == "DELETED"

    def test_a_member_is_added(self):
        self.call("POST", "/members", {"name": "Zoe"})
        assert self.members() == ["Ada", "Bob", "Eve", "Zoe"]

    def test_a_member_is_renamed_and_removed(self):
        self.call("PUT", f"/members/{self.eve}", {"name": "Eva", "activated": True})
        self.call("DELETE", f"/members/{self.eve}")
        assert self.members() == ["Ada", "Bob"]

    def test_a_bill_is_added(self):
        self.call("POST", "/bills", self.lunch(payed_for=[self.bob, self.eve]))
        assert self.balances() == [30, -15, -15]

    def test_a_bill_is_shared(self):
        self.call("PUT", f"/bills/{self.bill}", self.lunch(payed_for=[self.ada, self.bob]))
        assert self.balances() == [15, -15, 0]

    def test_a_bill_is_deleted(self):
        self.call("DELETE", f"/bills/{self.bill}")
        assert self.call("GET", "/bills") == []


class Forms(Project):
    def setUp(self):
        super().setUp()
        self.browser = build_opener(HTTPCookieProcessor)
        self.submit("authenticate", id=self.project, password="sesame")

    def submit(self, path, **fields):
        self.browser.open(f"{client.URL}/{path}", urlencode(fields, doseq=True).encode(), timeout=20).close()

    def test_a_member_is_added(self):
        self.submit(f"{self.project}/members/add", name="Zoe")
        assert self.members() == ["Ada", "Bob", "Eve", "Zoe"]

    def test_a_member_is_renamed_and_removed(self):
        self.submit(f"{self.project}/members/{self.eve}/edit", name="Eva", weight=2)
        self.submit(f"{self.project}/members/{self.eve}/delete")
        assert self.members() == ["Ada", "Bob"]

    def test_a_member_leaves_and_returns(self):
        self.submit(f"{self.project}/members/{self.ada}/delete")
        self.submit(f"{self.project}/members/{self.ada}/reactivate")
        assert self.members() == ["Ada", "Bob", "Eve"]

    def test_a_bill_is_added(self):
        self.submit(f"{self.project}/add", **self.lunch(payed_for=[self.bob, self.eve]))
        assert self.balances() == [30, -15, -15]

    def test_a_bill_is_shared(self):
        self.submit(f"{self.project}/edit/{self.bill}", **self.lunch(payed_for=[self.ada, self.bob]))
        assert self.balances() == [15, -15, 0]

    def test_a_bill_is_deleted(self):
        self.submit(f"{self.project}/delete/{self.bill}")
        assert self.call("GET", "/bills") == []

    def test_the_history_is_erased(self):
        self.submit(f"{self.project}/erase_history", password="sesame")
        assert len(self.call("GET", "/bills")) == 1

    def test_the_project_is_renamed_and_deleted(self):
        self.submit(f"{self.project}/edit", **PROJECT | {"name": "Trip", "current_password": "sesame"})
        assert self.call("GET", "")["name"] == "Trip"
        self.submit(f"{self.project}/delete", password="sesame")
