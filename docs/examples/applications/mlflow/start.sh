export MLFLOW_SERVER_ENABLE_JOB_EXECUTION=false MLFLOW_DISABLE_TELEMETRY=true
exec python3 -m mlflow server --backend-store-uri postgresql+psycopg2://postgres@db/postgres \
  --host 0.0.0.0 --port 8000 --workers 1
