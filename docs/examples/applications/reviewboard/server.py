"""Creates the tables and an administrator, as `rb-site install` would, and serves the site."""

import django
import reviewboard
import waitress
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.test import Client

django.setup()
call_command("evolve", execute=True, interactive=False, verbosity=0)
reviewboard.finalize_setup()
if not (users := get_user_model().objects).filter(username="admin").exists():
    users.create_superuser("admin", "admin@example.com", "admin")
Client().get("/api/")  # the first request installs the extensions, which takes long
waitress.serve(get_wsgi_application(), port=8000)
