services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 cache/app.py
  db:
    extends: {file: ../services.yaml, service: valkey}
  cache:
    extends: {file: ../services.yaml, service: valkey}
