"""Each route may lose a point, and uses a cache outside its process. Some are protected by a lock in that cache."""

import os
import unittest

import django
import django_redis.cache
import flask_caching
import plain
from django.conf import settings
from django.core.cache import cache, caches
from django.http import HttpResponse
from django.test import Client
from django.urls import path

REDIS = f"redis://127.0.0.1:{os.environ['REDIS_PORT']}"
settings.configure(
    SECRET_KEY="for tests",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    SESSION_CACHE_ALIAS="files",
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": REDIS},
        "files": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": "sessions"},
        "locks": {"BACKEND": f"{__name__}.OwnCache", "LOCATION": REDIS, "OPTIONS": {}},
    },
)
django.setup()
held = caches["default"]
flask_cache = flask_caching.Cache(plain.app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": REDIS})


class OwnCache(django_redis.cache.RedisCache):
    def get(self, key, default=None, version=None):
        return self.client.get(key, default, version)

    def incr(self, key):
        self.add(key, 0)
        return super().incr(key)


def score():
    return HttpResponse(plain.score())


def session(request):
    request.session["visits"] += 1
    held.incr("visits")
    return score()


def add(request):
    if not cache.add("scoring", 1):
        return HttpResponse(status=409)
    response = score()
    cache.delete("scoring")
    return response


def lock(request):
    with caches["locks"].lock("score", blocking_timeout=0.01):
        caches["locks"].get("maintenance")
        caches["locks"].incr("locked")
        caches["locks"].delete_pattern("ranking-*")
        return score()


def busy(request):
    """Only an overlap uses the counter, so the copies do not have it."""
    response = add(request)
    if response.status_code == 409:
        cache.incr("refusals")
    return response


def direct(request):
    django_redis.get_redis_connection("locks").incr("direct")
    return score()


@plain.app.post("/flask")
def with_flask():
    flask_cache.cache.inc("visits")
    return plain.score()


urlpatterns = [path(view.__name__, view) for view in (session, add, lock, busy, direct)]


class Club(unittest.TestCase):
    def setUp(self):
        plain.create_tables()

    def test_session(self):
        cache.set("visits", 0)
        client = Client()
        stored = client.session
        stored["visits"] = 0
        stored.save()
        client.post("/session")
        assert client.session["visits"] == 1

    def test_add(self):
        assert Client().post("/add").status_code == 200

    def test_lock(self):
        Client().post("/lock")

    def test_busy(self):
        cache.set("refusals", 1)
        Client().post("/busy")

    def test_direct(self):
        Client().post("/direct")

    def test_flask(self):
        plain.app.test_client().post("/flask")
