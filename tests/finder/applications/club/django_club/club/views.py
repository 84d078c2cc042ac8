from django.core.cache import cache
from django.core.mail import send_mail
from django.db import IntegrityError, transaction
from django.db.models import F
from django.http import HttpResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from rest_framework import generics, permissions, serializers

from club.models import FIXED, Member


class MemberSerializer(serializers.ModelSerializer):
    class Meta:
        model, fields = Member, ["name"]


class Join(generics.CreateAPIView):
    serializer_class, permission_classes = MemberSerializer, [permissions.IsAuthenticated]

    def handle_exception(self, error):
        is_taken = FIXED and isinstance(error, IntegrityError)
        return super().handle_exception(serializers.ValidationError() if is_taken else error)


async def score(request, id):
    member = await Member.objects.aget(id=id)
    member.points = (F("points") if FIXED else member.points) + 1
    await member.asave(update_fields=["points"])
    return HttpResponse()


def award(request, id, title):
    get_object_or_404(Member, id=id).award(title)
    return HttpResponse()


def welcome(request, id):
    if FIXED and not cache.add(f"welcome-{id}", True):
        return HttpResponse()
    if Member.objects.filter(id=id, is_welcomed=False).exists():
        Member.objects.filter(id=id).update(is_welcomed=True)
        send_mail("Welcome", "", None, ["ada@example.com"])
    return HttpResponse()


@transaction.atomic
def rename(request, id, name):
    member = get_object_or_404(Member.objects.select_for_update() if FIXED else Member, id=id)
    member.name = name
    member.save()
    return HttpResponse()


def leave(request, id):
    Member.objects.filter(id=id).delete()
    return HttpResponse()


urlpatterns = [
    path("members", Join.as_view()),
    path("members/<int:id>/points", score),
    path("members/<int:id>/badges/<title>", award),
    path("members/<int:id>/medal", award, {"title": "medal"}),
    path("members/<int:id>/welcome", welcome),
    path("members/<int:id>/name/<name>", rename),
    path("members/<int:id>/leave", leave),
    path("members/<int:id>/expel", leave),
]
