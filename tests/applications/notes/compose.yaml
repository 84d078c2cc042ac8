services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 notes/app.py
    volumes: [/data]
