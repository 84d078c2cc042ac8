services:
  db:
    extends: {file: ../../../../docs/examples/shop/compose.yaml, service: db}
    ports: ["127.0.0.1:${DB_PORT:-8432}:5432"]

volumes: {db: {}}
