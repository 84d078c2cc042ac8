services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 booking/app.py api
  bank:
    extends: {file: ../services.yaml, service: http}
    command: python3 booking/app.py bank
