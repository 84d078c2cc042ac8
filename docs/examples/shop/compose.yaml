# Build the image first, with `./tools/image shop` in the laila checkout.
x-app: &app
  image: laila-shop:dev
  init: true
  restart: on-failure
  environment: {BUG: "${BUG:-}"}
  volumes: ["./shop.py:/shop.py:ro"]
x-health: &health {interval: 4s, timeout: 20s, retries: 20}
x-http: &http {<<: *health, test: [CMD, python3, -ISc, "import _socket; _socket.socket().connect(('127.0.0.1', 8000))"]}

services:
  api:
    <<: *app
    command: python3 /shop.py api
    ports: ["127.0.0.1:${API_PORT:-8400}:8000"]
    healthcheck: *http
    depends_on: {db: {condition: service_healthy}}
  worker: {<<: *app, command: python3 /shop.py worker, depends_on: [api, cache, psp]}
  psp: {<<: *app, command: python3 /shop.py psp, healthcheck: *http, ports: ["127.0.0.1:${PSP_PORT:-8401}:8000"]}
  db:
    image: laila-shop:dev
    user: nobody
    volumes: ["db:/data"]
    environment: {PGDATA: /data/pg}
    command:
      - sh
      - -ec
      - |
        test -d $$PGDATA || {
          initdb --no-sync -A trust -U postgres && echo host all all all trust >>$$PGDATA/pg_hba.conf && sync -f /data
        }
        exec postgres -h '*' -k /tmp
    healthcheck: {<<: *health, test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]}
  cache:
    image: laila-shop:dev
    volumes: ["cache:/data"]
    command: valkey-server --dir /data --appendonly yes --appendfsync always --protected-mode no
    healthcheck: {<<: *health, test: [CMD, valkey-cli, ping]}

volumes: {db: {}, cache: {}}
