import unittest

import client
from client import fresh

API = "/_matrix/client/v3"


class Member(unittest.TestCase):
    def setUp(self):
        form = {"password": "only-for-this-test", "auth": {"type": "m.login.dummy"}}
        account = client.call("POST", f"{API}/register", form)
        self.user, self.token = account["user_id"], account["access_token"]

    def call(self, method, path, **fields):
        body = None if method == "GET" else fields
        return client.call(method, f"{API}/{path}", body, Authorization=f"Bearer {self.token}")


class Account(Member):
    def test_profile(self):
        self.call("PUT", path := f"profile/{self.user}/displayname", displayname="Ada")
        assert self.call("GET", path) == {"displayname": "Ada"}

    def test_settings(self):
        for theme in ("light", "dark"):
            self.call("PUT", path := f"user/{self.user}/account_data/settings", theme=theme)
        assert self.call("GET", path) == {"theme": "dark"}

    def test_filter(self):
        number = self.call("POST", path := f"user/{self.user}/filter", event_fields=["type"])["filter_id"]
        assert self.call("GET", f"{path}/{number}") == {"event_fields": ["type"]}

    def test_notification_rule(self):
        self.call("PUT", rule := "pushrules/global/content/cake", pattern="cake", actions=["notify"])
        self.call("PUT", f"{rule}/enabled", enabled=False)
        self.call("PUT", f"{rule}/actions", actions=[])
        assert self.call("GET", rule)["enabled"] is False
        self.call("DELETE", rule)

    def test_new_room(self):
        room = self.call("POST", "createRoom", room_alias_name=fresh())["room_id"]
        assert self.call("GET", "joined_rooms")["joined_rooms"] == [room]


class Room(Member):
    def setUp(self):
        super().setUp()
        self.room_id = self.call("POST", "createRoom")["room_id"]
        self.room = f"rooms/{self.room_id}"
        self.event = self.say("Hello")

    def say(self, text):
        path = f"{self.room}/send/m.room.message/{fresh()}"
        return self.call("PUT", path, msgtype="m.text", body=text)["event_id"]

    def events(self, kind):
        events = self.call("GET", f"{self.room}/messages?dir=b")["chunk"]
        return [event["content"] for event in events if event["type"] == kind]

    def test_message(self):
        self.say("Anybody here?")
        self.call("PUT", f"{self.room}/redact/{self.event}/{fresh()}")
        assert [event.get("body") for event in self.events("m.room.message")] == ["Anybody here?", None]

    def test_topic(self):
        self.call("PUT", f"{self.room}/state/m.room.topic", topic="Cake")
        assert self.events("m.room.topic") == [{"topic": "Cake"}]

    def test_alias(self):
        self.call("PUT", alias := f"directory/room/%23{fresh()}:test", room_id=self.room_id)
        assert self.call("GET", alias)["room_id"] == self.room_id
        self.call("DELETE", alias)
        assert self.call("GET", f"{self.room}/aliases")["aliases"] == []

    def test_tag(self):
        tags = f"user/{self.user}/{self.room}/tags"
        self.call("PUT", f"{tags}/work", order=0.5)
        assert self.call("GET", tags)["tags"] == {"work": {"order": 0.5}}
        self.call("DELETE", f"{tags}/work")

    def test_read_and_leave(self):
        self.call("POST", f"{self.room}/read_markers", **{"m.fully_read": self.event, "m.read": self.event})
        self.call("POST", f"{self.room}/leave")
        assert self.call("GET", "joined_rooms")["joined_rooms"] == []
