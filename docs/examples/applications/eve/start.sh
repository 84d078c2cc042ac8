export EVE_SETTINGS=/code/settings.py
exec python3 -m waitress --port 8000 --call eve:Eve
