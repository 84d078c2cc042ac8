export IHATEMONEY_SETTINGS_FILE_PATH=/code/settings.py
exec python3 -m flask --app ihatemoney.wsgi run --host 0.0.0.0 --port 8000
