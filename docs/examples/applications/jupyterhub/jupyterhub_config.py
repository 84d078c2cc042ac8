"""JupyterHub's API alone. The test starts no notebook server, so nothing needs a route."""

import os

from jupyterhub.proxy import Proxy


class NoProxy(Proxy):
    should_start = False

    async def add_route(self, routespec, target, data): ...

    async def get_all_routes(self):
        return {}


c = get_config()  # noqa: F821  JupyterHub provides it
c.JupyterHub.proxy_class = NoProxy
c.JupyterHub.authenticator_class = "null"
c.JupyterHub.hub_bind_url = "http://0.0.0.0:8000"
c.JupyterHub.db_url = os.environ["DATABASE"]
c.JupyterHub.services = [{"name": "test", "api_token": "only-for-this-test"}]
scopes = ["admin:users", "admin:groups", "users:activity"]
c.JupyterHub.load_roles = [{"name": "test", "scopes": scopes, "services": ["test"]}]
