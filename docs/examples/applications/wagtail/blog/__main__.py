"""Creates the tables and an editor, and serves the site."""

import waitress
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
call_command("migrate", verbosity=0)
get_user_model().objects.get_or_create(username="editor", is_superuser=True)
waitress.serve(application, port=8000)
