"""Views that leave their races to a helper that mentions a column; and their tests."""

from django.http import HttpResponse
from django.test import TestCase, override_settings
from django.urls import path

from club.models import Member, Team


def ensure(model, name):
    if not model.objects.filter(name=name).exists():
        model.objects.create(name=name)


def join(request):
    ensure(Member, "bob")  # decides
    return HttpResponse()


def found(request):
    ensure(Team, "blue")  # decides
    return HttpResponse()


urlpatterns = [path("join", join), path("found", found)]


@override_settings(ROOT_URLCONF=__name__, ADMINS=[("Ada", "ada@example.com")])
class Helpers(TestCase):
    def test_join(self):
        self.client.post("/join")

    def test_found(self):
        self.client.post("/found")
