# A Redis server that keeps what it acknowledged. REDIS_IMAGE names another image than the official one.
name: redis

services:
  redis:
    image: ${REDIS_IMAGE:-redis:7}
    command: redis-server --appendonly yes --appendfsync always --save "" --protected-mode no
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, redis-cli, ping], interval: 1s, timeout: 5s}

volumes:
  data:
