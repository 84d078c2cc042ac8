export DATABASE=postgresql+psycopg2://postgres@db/postgres
exec python3 -m jupyterhub --config /code/jupyterhub_config.py
