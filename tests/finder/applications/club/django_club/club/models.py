import os

from django.db import models

FIXED = bool(os.getenv("FIXED"))


class Member(models.Model):
    name = models.CharField(max_length=20, unique=True)
    points = models.IntegerField(default=0)
    is_welcomed = models.BooleanField(default=False)

    def award(self, title):
        Badge.objects.get_or_create(member=self, title=title)


class Team(models.Model):
    name = models.CharField(max_length=20)


class Badge(models.Model):
    member = models.ForeignKey(Member, models.CASCADE)
    title = models.CharField(max_length=20)

    class Meta:
        unique_together = [("member", "title")] if FIXED else []
