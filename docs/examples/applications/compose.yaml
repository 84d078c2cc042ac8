# `run` sets the variables.
services:
  app:
    image: laila-shop:dev
    init: true
    restart: always
    working_dir: /tmp
    command: sh /code/start.sh ${APPLICATION}
    environment: {PYTHONPATH: /packages, PYTHONUNBUFFERED: "1", HOME: /tmp}
    volumes: [".:/code:ro", "${PACKAGES}:/packages:ro"]
    ports: ["127.0.0.1:${PORT}:8000"]
    healthcheck:
      test: [CMD, python3, -ISc, "import _socket; _socket.socket().connect(('127.0.0.1', 8000))"]
      interval: 4s
      timeout: 20s
      retries: 30
    depends_on: {db: {condition: service_healthy}}
  db:
    extends: {file: ../shop/compose.yaml, service: db}

volumes: {db: {}}
