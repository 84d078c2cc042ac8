services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 invoices/app.py api
  worker:
    extends: {file: ../services.yaml, service: python}
    command: python3 invoices/app.py worker
  store:
    extends: {file: ../services.yaml, service: valkey}
