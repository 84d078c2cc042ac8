import pymysql

pymysql.install_as_MySQLdb()

DATABASES = {"default": {"ENGINE": "django.db.backends.mysql", "HOST": "db", "USER": "app", "NAME": "app"}}
CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
LOCAL_ROOT = "/tmp/site"
ALLOWED_HOSTS = ["*"]
DEBUG = False
SECRET_KEY = "only-for-this-test"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # every request has a password
