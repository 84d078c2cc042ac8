export PREFECT_API_DATABASE_CONNECTION_URL=postgresql+asyncpg://postgres@db/postgres
export PREFECT_SERVER_ANALYTICS_ENABLED=false PREFECT_UI_ENABLED=false
exec python3 -m prefect server start --host 0.0.0.0 --port 8000
