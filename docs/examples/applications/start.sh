#!/bin/sh
# Starts an application in its container, with its data in PostgreSQL.
set -eu
export DATABASE=postgresql+psycopg2://postgres@db/postgres

case $1 in
  jupyterhub)
    exec python3 -m jupyterhub --config /code/jupyterhub_config.py
    ;;
  kinto)
    python3 /packages/bin/kinto migrate --ini /code/kinto.ini
    exec python3 /packages/bin/kinto start --ini /code/kinto.ini
    ;;
  mlflow)
    export MLFLOW_SERVER_ENABLE_JOB_EXECUTION=false MLFLOW_DISABLE_TELEMETRY=true
    exec python3 -m mlflow server --backend-store-uri "$DATABASE" --host 0.0.0.0 --port 8000 --workers 1
    ;;
esac
