"""`laila.connect`: an application's one client for entries, locks, artifacts and agents.

It only joins what the packages below it have. Start reading at `client.py`.
"""

from laila.connection.client import Connection, connect

__all__ = ["Connection", "connect"]
