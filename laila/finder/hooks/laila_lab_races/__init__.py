"""The lab's agent in a Python test process, for applications that the tests call without a server.

It observes each request (`observation`), and lets the lab read the rows just before the first write. If the lab wants
to race the request, the process forks, and the test goes on. The fork (`copies`) is cut off from everything but a
shadow database (`guard`), and sends the request whenever the lab says so. The lab makes every decision, and writes all
SQL. `races.in_process.messages` defines what the two say to each other.

This runs in the user's environment, from Python 3.8 on, with only the standard library.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any

from . import link, processes, runners

_ADAPTERS = {
    "django.core.handlers.wsgi": "adapters.django_web.hook_wsgi",
    "django.core.handlers.asgi": "adapters.django_web.hook_asgi",
    "django.test.client": "adapters.django_web.hook_clients",
    "django.db.backends.base.base": "adapters.django_orm.hook",
    "flask.app": "adapters.wsgi.hook_flask",
    "starlette.applications": "adapters.asgi.hook_starlette",
    "sqlalchemy.engine.base": "adapters.sqlalchemy.hook_engines",
    "sqlalchemy.orm.session": "adapters.sqlalchemy.hook_sessions",
    "sqlalchemy.orm.scoping": "adapters.sqlalchemy.hook_scopes",
    "sqlite3.dbapi2": "adapters.drivers.hook_sqlite",
    "psycopg": "adapters.psycopg.hook",
    "psycopg2": "adapters.drivers.hook_psycopg2",
    "pymysql": "adapters.drivers.hook_pymysql",
    "asyncpg": "adapters.asyncpg.hook",
    "psycopg_pool": "adapters.psycopg.hook_pools",
    "asgiref.sync": "sources.hook_asgiref",
    "django.core.cache.backends.filebased": "adapters.shared_caches.hook_django",
    "django.core.cache.backends.memcached": "adapters.shared_caches.hook_django",
    "django.core.cache.backends.redis": "adapters.shared_caches.hook_django",
    "django_redis.cache": "adapters.shared_caches.hook_django_redis",
    "flask_caching.backends.filesystemcache": "adapters.shared_caches.hook_flask",
    "flask_caching.backends.memcache": "adapters.shared_caches.hook_flask",
    "flask_caching.backends.rediscache": "adapters.shared_caches.hook_flask",
    "fakeredis": "caches.hook_fakeredis",
    "cachelib.simple": "caches.hook_cachelib",
    "limits.storage.memory": "caches.hook_limits",
}


class _AdapterFinder:
    """Hooks into each library once the project has imported it, so that the order of imports stays the same."""

    def __init__(self) -> None:
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in _ADAPTERS or name in self._searching:
            return None
        self._searching.add(name)
        try:
            finders = (finder for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec: Any = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.loader is not None:
            spec.loader = _AdapterLoader(spec.loader)
        return spec


class _AdapterLoader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = self._loader
        module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        adapter, _, function = _ADAPTERS[module.__name__].rpartition(".")
        with link.reporting_errors(f"hook into {module.__name__}"):
            getattr(importlib.import_module(f"{__name__}.{adapter}"), function)(module)


def install() -> None:
    sys.meta_path.insert(0, _AdapterFinder())
    processes.register_fork_handler()
    runners.hook_into_unittest()
