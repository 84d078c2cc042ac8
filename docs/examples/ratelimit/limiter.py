"""A rate limiter that counts requests in Redis. If Redis is unavailable, it lets requests through."""

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry


class RateLimiter:
    def __init__(self, host, port, limit):
        self.limit = limit
        no_retries = Retry(NoBackoff(), 0)
        self.redis = redis.Redis(host, port, socket_timeout=3, socket_connect_timeout=3, retry=no_retries)

    def allow(self, user):
        try:
            return self.redis.incr(user) <= self.limit
        except (redis.ConnectionError, redis.TimeoutError):
            return True

    def close(self):
        self.redis.close()
