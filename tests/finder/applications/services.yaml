# The services that the applications' compose files extend.
services:
  python:
    image: laila-shop:dev
    init: true
    environment: {BUG: "${BUG:-}", PYTHONPATH: /code}
    working_dir: /code
    volumes: [".:/code:ro"]
  http:
    extends: python
    healthcheck:
      test: [CMD, python3, -ISc, "import _socket; _socket.socket().connect(('127.0.0.1', 8000))"]
      interval: 2s
      retries: 30
  valkey:
    image: laila-shop:dev
    command: valkey-server --dir /data --appendonly yes --appendfsync always --protected-mode no
    volumes: [/data]
    healthcheck: {test: [CMD, valkey-cli, ping], interval: 2s, retries: 30}
