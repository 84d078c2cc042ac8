"""A correct Django project with migrations and 60 tests, which call it in their own process."""

import os
import sys

from django.conf import settings
from django.core.management import execute_from_command_line

APPLICATIONS = ("auth", "contenttypes", "sessions")
DATABASE = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": os.getenv("DB_PORT", "8432")}

settings.configure(
    SECRET_KEY="for tests",
    ROOT_URLCONF="lending.views",
    INSTALLED_APPS=[*(f"django.contrib.{name}" for name in APPLICATIONS), "lending"],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **DATABASE}},
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
)
execute_from_command_line(sys.argv)
