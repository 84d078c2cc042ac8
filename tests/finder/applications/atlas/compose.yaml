services:
  proxy:
    extends: {file: ../services.yaml, service: http}
    command: python3 atlas/app.py proxy
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
    depends_on: [api]
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 atlas/app.py api
    deploy: {replicas: 2}
  store:
    extends: {file: ../services.yaml, service: http}
    command: python3 atlas/app.py store
  db:
    extends: {file: ../../../../docs/examples/applications/databases.yaml, service: postgres}

volumes: {db: {}}
