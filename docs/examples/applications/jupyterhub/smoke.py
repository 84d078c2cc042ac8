import unittest

import client
from client import fresh


def call(method, path, body=None):
    return client.call(method, f"/hub/api/{path}", body, Authorization="token only-for-this-test")


class JupyterHub(unittest.TestCase):
    def setUp(self):
        self.name, self.team = fresh(), fresh()
        self.user, self.group = f"users/{self.name}", f"groups/{self.team}"
        call("POST", self.user)
        call("POST", self.group, {"users": [self.name]})

    def members(self):
        return call("GET", self.group)["users"]

    def test_a_user_comes_and_goes(self):
        call("POST", user := f"users/{fresh()}")
        assert call("GET", user)["groups"] == []
        call("DELETE", self.user)
        assert self.members() == []

    def test_several_users_join(self):
        call("POST", "users", {"usernames": (names := [fresh(), fresh()])})
        call("POST", f"{self.group}/users", {"users": names})
        assert len(self.members()) == 3
        call("DELETE", f"{self.group}/users", {"users": names})
        assert self.members() == [self.name]

    def test_a_user_is_renamed(self):
        call("PATCH", self.user, {"name": (name := fresh())})
        assert self.members() == [name]

    def test_activity(self):
        for day in ("2026-01-01", "2026-01-02"):
            call("POST", f"{self.user}/activity", {"last_activity": f"{day}T12:00:00Z"})
        assert call("GET", self.user)["last_activity"].startswith("2026-01-02")

    def test_a_group_comes_and_goes(self):
        call("POST", f"groups/{(name := fresh())}", {"users": [self.name]})
        call("DELETE", self.group)
        assert call("GET", self.user)["groups"] == [name]

    def test_several_groups(self):
        call("POST", "groups", {"groups": (names := [fresh(), fresh()])})
        for name in names:
            call("POST", f"groups/{name}/users", {"users": [self.name]})
        assert len(call("GET", self.user)["groups"]) == 3

    def test_properties(self):
        call("PUT", f"{self.group}/properties", {"room": "A"})
        call("PUT", f"{self.group}/properties", {"room": "B"})
        assert call("GET", self.group)["properties"] == {"room": "B"}

    def test_a_user_changes_groups(self):
        call("POST", other := f"groups/{fresh()}")
        call("POST", f"{other}/users", {"users": [self.name]})
        call("DELETE", f"{self.group}/users", {"users": [self.name]})
        assert call("GET", other)["users"] == [self.name]
        call("DELETE", other)
        assert call("GET", self.user)["groups"] == []
