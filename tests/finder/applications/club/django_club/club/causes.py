"""Views with several reads, of which only the marked one causes a race; and their tests."""

from django.db.models import F
from django.http import HttpResponse
from django.test import TestCase, override_settings
from django.urls import path
from django.views.generic import CreateView

from club.models import Badge, Member


def score(request):
    Member.objects.count()
    member = Member.objects.get()  # stale
    Member.objects.first()
    member.points += 1
    member.save()
    return HttpResponse()


def welcome(request):
    Member.objects.first()
    is_new = Member.objects.filter(is_welcomed=False).exists()  # stale
    Member.objects.last()
    if is_new:
        Member.objects.update(is_welcomed=True, points=F("points") + 10)
    return HttpResponse()


def outfit(request):
    member = Member.objects.get()
    Badge.objects.bulk_create(Badge(member=member, title=title) for title in ("shirt", "socks"))
    Badge.objects.get_or_create(member=member, title="cap")  # stale
    return HttpResponse()


def deposit(member):
    member.points += 5
    member.save(update_fields=["points"])


def withdraw(member):
    member.points -= 5
    member.save()


def transfer(request):
    member = Member.objects.get()  # stale
    (deposit if "deposit" in request.POST else withdraw)(member)
    return HttpResponse()


class Join(CreateView):  # stale
    model = Member
    fields = ("name",)
    success_url = "/"

    def dispatch(self, request):
        return super().dispatch(request)

    def form_invalid(self, form):
        return HttpResponse(status=400)


urlpatterns = [path(view.__name__, view) for view in (score, welcome, outfit, transfer)]
urlpatterns.append(path("join", Join.as_view()))


@override_settings(ROOT_URLCONF=__name__)
class Causes(TestCase):
    def setUp(self):
        Member.objects.create(name="ada")

    def test_score(self):
        self.client.post("/score")

    def test_join(self):
        self.client.post("/join", {"name": "bob"})

    def test_welcome(self):
        self.client.post("/welcome")

    def test_outfit(self):
        self.client.post("/outfit")

    def test_deposit(self):
        self.client.post("/transfer", {"deposit": ""})

    def test_withdraw(self):
        self.client.post("/transfer")
