import os
import sys
from urllib.parse import urlsplit

import pymysql
from django.conf import settings
from django.core.management import execute_from_command_line

pymysql.install_as_MySQLdb()
url = urlsplit(os.environ["DATABASE_URL"])
settings.configure(
    SECRET_KEY="for tests",
    ROOT_URLCONF="club.views",
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "club"],
    MIGRATION_MODULES={"auth": None, "contenttypes": None},
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends." + url.scheme.replace("sqlite", "sqlite3"),
            "NAME": url.path[1:],
            "USER": url.username,
            "PASSWORD": url.password,
            "HOST": url.hostname,
            "PORT": url.port,
        }
    },
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
execute_from_command_line(sys.argv)
