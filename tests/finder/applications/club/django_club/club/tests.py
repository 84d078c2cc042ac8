from django.contrib.auth.models import User
from django.core import mail
from django.test import TestCase
from rest_framework.test import APIClient

from club.models import Member


class Club(TestCase):
    def setUp(self):
        self.path = f"/members/{Member.objects.create(name='ada').id}"

    def test_join(self):
        client = APIClient()
        client.force_authenticate(User.objects.create(username="admin"))
        assert client.post("/members", {"name": "bob"}).status_code == 201
        assert Member.objects.get(name="bob").id == Member.objects.get(name="ada").id + 1

    def test_score(self):
        with self.assertNumQueries(2):
            self.client.post(f"{self.path}/points")
        assert Member.objects.get().points == 1

    def test_badge(self):
        self.client.post(f"{self.path}/badges/gold")

    async def test_medal(self):
        await self.async_client.post(f"{self.path}/medal")

    def test_welcome(self):
        self.client.post(f"{self.path}/welcome")
        assert len(mail.outbox) == 1

    def test_rename_and_leave(self):
        self.client.post(f"{self.path}/name/eve")
        self.client.post(f"{self.path}/leave")
        assert not Member.objects.exists()
