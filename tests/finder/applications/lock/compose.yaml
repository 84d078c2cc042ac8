services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 lock/app.py
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
  store:
    extends: {file: ../services.yaml, service: valkey}
