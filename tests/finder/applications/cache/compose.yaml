services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 cache/app.py
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
  db:
    extends: {file: ../services.yaml, service: valkey}
  cache:
    extends: {file: ../services.yaml, service: valkey}
