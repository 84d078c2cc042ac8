export DJANGO_SETTINGS_MODULE=settings
exec python3 /code/server.py
