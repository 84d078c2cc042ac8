import unittest
from functools import partial

import client

call = partial(client.call, Authorization="Basic dGVzdDp0ZXN0")  # test:test


class Kinto(unittest.TestCase):
    def test_a_record_is_edited(self):
        bucket = f"/v1/buckets/{client.fresh()}"
        call("PUT", bucket, {})
        call("PUT", notes := f"{bucket}/collections/notes", {})
        note = call("POST", f"{notes}/records", {"data": {"text": "draft"}})["data"]
        path = f"{notes}/records/{note['id']}"
        call("PATCH", path, {"data": {"text": "final"}}, If_Match=f'"{note["last_modified"]}"')
        assert call("GET", path)["data"]["text"] == "final"
