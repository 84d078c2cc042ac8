# For DATABASE=mysql or mongodb, SERVER is a directory from tools/lib/conda-forge, and PACKAGES has the clients.
services:
  api:
    extends: {file: ../services.yaml, service: http}
    command: python3 loans/app.py
    restart: always
    environment: {DATABASE: "${DATABASE:-postgres}", PYTHONPATH: "/code:/packages"}
    volumes: ["${PACKAGES:-.}:/packages:ro"]
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
    depends_on: {db: {condition: service_healthy}}
  db:
    extends: {file: ../../../../docs/examples/applications/databases.yaml, service: "${DATABASE:-postgres}"}

volumes: {db: {}}
