services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 booking/app.py api
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
  bank:
    extends: {file: ../services.yaml, service: http}
    command: python3 booking/app.py bank
