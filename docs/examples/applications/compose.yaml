# `run` sets the variables.
services:
  app:
    image: laila-shop:dev
    init: true
    restart: always
    working_dir: /tmp
    command: sh -e /code/start.sh
    environment: {PYTHONPATH: "/packages:/code", NODE_PATH: /packages/node_modules, PYTHONUNBUFFERED: "1", HOME: /tmp}
    volumes: ["./${APPLICATION}:/code:ro", "${PACKAGES}:/packages:ro", "${NODE:-${PACKAGES}}/..:/node:ro"]
    ports: ["127.0.0.1:${PORT}:8000"]
    healthcheck:
      test: [CMD, python3, -ISc, "import _socket; _socket.socket().connect(('127.0.0.1', 8000))"]
      interval: 4s
      timeout: 20s
      retries: 60
    depends_on: {db: {condition: service_healthy}}
  db:
    extends: {file: databases.yaml, service: "${DATABASE}"}

volumes: {db: {}}
