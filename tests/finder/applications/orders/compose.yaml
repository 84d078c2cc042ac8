services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 orders/app.py
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
    depends_on: {db: {condition: service_healthy}}
  db:
    extends: {file: ../../../../docs/examples/shop/compose.yaml, service: db}

volumes: {db: {}}
