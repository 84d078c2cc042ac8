services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 lock/app.py
  store:
    extends: {file: ../services.yaml, service: valkey}
