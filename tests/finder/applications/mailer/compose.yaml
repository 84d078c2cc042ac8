services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 mailer/app.py api
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
  worker:
    extends: {file: ../services.yaml, service: python}
    command: python3 mailer/app.py worker
  broker:
    extends: {file: ../services.yaml, service: valkey}
  mailboxes:
    extends: {file: ../services.yaml, service: valkey}
