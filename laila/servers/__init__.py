"""Addresses of servers, and sessions with PostgreSQL and Redis. Start reading at `server_address.py`."""
