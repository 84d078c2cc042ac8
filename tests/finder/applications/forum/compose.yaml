# For tests/finder/effects/corpus: laila lab campaign compose.yaml -- python -m unittest smoke.Forum
services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 forum/app.py api
    restart: always
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
    depends_on: {db: {condition: service_healthy}}
  partner:
    extends: {file: ../services.yaml, service: http}
    command: python3 forum/app.py partner
  store:
    extends: {file: ../services.yaml, service: valkey}
  db:
    extends: {file: ../../../../docs/examples/shop/compose.yaml, service: db}

volumes: {db: {}}
