services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 mailer/app.py api
  worker:
    extends: {file: ../services.yaml, service: python}
    command: python3 mailer/app.py worker
  broker:
    extends: {file: ../services.yaml, service: valkey}
  mailboxes:
    extends: {file: ../services.yaml, service: valkey}
