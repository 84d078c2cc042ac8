services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 signup/app.py
  db:
    extends: {file: ../../../../docs/examples/shop/compose.yaml, service: db}

volumes: {db: {}}
